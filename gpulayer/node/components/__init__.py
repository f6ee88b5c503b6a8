"""Implement the interfaces of api/components, through which HTTP handlers use the daemon.

For example, a handler proposes a command, and cluster.py passes it to this node's Raft server. Begin with cluster.py.
"""
