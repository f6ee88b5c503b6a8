"""The operations that admit, maintain and remove nodes, and that back up and recover the cluster.

To *cordon* a node is to keep new replicas off it. To *drain* a node is also to move its running replicas away.

For example, `gpulayer node drain gpu1` reaches nodes.py, whose command core/cluster/nodes/maintenance.py applies. Begin
with nodes.py.
"""
