"""`gpulayer demo`: three real daemons on this machine, with simulated GPUs.

For example, cluster.py starts the daemons, service.py keeps a service busy, and failures.py kills a replica, a node and
the leader in turn. With `--keep`, sample_jobs.py fills the cluster for a user to explore. Begin with failures.py.
"""
