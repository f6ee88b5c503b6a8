"""The state machine that Raft replicates: the commands of the log, and how each changes the cluster's state.

Every node with a copy of the log applies the same commands and must get the same state, so nothing here depends on a
node's own clock or observations. Decisions that need those are in core/leader. A *replica* is one of a job's numbered
slots, and an *instance* is one attempt of that replica on a node.

For example, apply.py passes a submission to jobs/submission.py, which returns the new state and its events, or a
rejection (applied.py). Begin with commands.py, and then apply.py.
"""
