"""Run Raft (core/replicated_state.py) with a real disk and real links.

For example, a handler proposes a command. raft_server.py syncs the entry to disk and sends it to the other members
(peers.py), and proposals.py gives the handler the outcome. Begin with raft_server.py.
"""
