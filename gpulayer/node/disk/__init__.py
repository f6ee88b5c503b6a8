"""Keep free space on this node's disk. core/disk decides what goes.

For example, when space runs short, stores.py lists the *items* of all stores, and records.py asks the leader what they
are worth. keeper.py removes a job's results only after that removal has been recorded. Begin with keeper.py.
"""
