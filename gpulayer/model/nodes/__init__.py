"""A node: its devices, its gossip record and what it reports.

For example, the driver reports a GPU (inventory.py). The node publishes it in its *record* (record.py), which gossip
spreads, and the leader copies it into the *registry* (node.py), which placement reads. Begin with node.py.
"""
