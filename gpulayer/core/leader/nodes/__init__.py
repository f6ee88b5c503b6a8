"""Turn what gossip says about the nodes into commands, and choose the Raft voters.

For example, gossip declares gpu1 dead, which is only an observation. node_loss.py decides when gpu1 counts as *lost*,
so that its replicas move, and voter_selection.py gives its vote to another node. Begin with node_loss.py.
"""
