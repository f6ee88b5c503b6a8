"""The operations that submit, inspect, enter and end jobs. Those that only services have are in api/services.

An *origin* is the shell from which `gpulayer run` was called. A *reported result* is the JSON object that a job writes
to $GPULAYER_RESULT.

For example, `gpulayer job logs train` reaches logs.py on any node. Output is not in the replicated state, so
replica_owner.py asks the node that ran each replica. Begin with submission.py.
"""
