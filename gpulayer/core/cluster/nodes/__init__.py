"""Apply the commands about the cluster's nodes, and about its clock, keys and feature level.

The *registry* is the list of nodes in the replicated state. A node is *lost* once the leader has given up waiting for
it.

For example, when gpu1 is lost, lost_nodes.py lets its replicas be placed again. It remembers the old instances, because
they may still be running behind a partition. Begin with registry.py.
"""
