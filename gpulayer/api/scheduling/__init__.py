"""The operations that explain the queue, and that set its policy and quotas and report GPU-hours.

For example, `gpulayer job explain train` reaches explain.py. It has core/placement make a plan that is never committed,
and returns why each node would take or refuse the job. Begin with explain.py.
"""
