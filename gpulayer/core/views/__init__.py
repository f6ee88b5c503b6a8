"""Answer users' questions from the replicated state and the nodes' reports. A *view* is computed, and never stored.

For example, for `gpulayer job status train`, resolve.py finds the job. replica_status.py combines each assignment with
what its node has observed, job_status.py sums the replicas up, and hints.py adds what the user can do. Begin with
status_types.py.
"""
