"""The operations with which the leader and the nodes agree on which checkpoints to keep.

For example, a node that has a job's checkpoint asks checkpoints.py whether it is still needed, and which node should
get a spare *copy*. The files themselves travel through runtime/checkpoints. Begin with checkpoints.py.
"""
