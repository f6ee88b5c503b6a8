"""What a node keeps in its data directory, with one module for each store.

For example, a daemon restarts. data_dir.py locks the directory and reads the node's identity, raft_store.py loads the
log, and order_store.py returns the last assignments. Every later release must be able to open these files, which
tests/formats and tests/compat check. Begin with data_dir.py.
"""
