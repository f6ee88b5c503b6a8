"""Join a cluster, and stay connected to its nodes. The *mesh* is the gossip core with its sockets and links.

For example, on a new host, join.py contacts a *seed*, which is any known member. On the leader, admission.py commits
the node and issues its certificate. mesh.py then starts to gossip. Begin with join.py.
"""
