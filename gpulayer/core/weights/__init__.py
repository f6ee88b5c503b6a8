"""Decide which nodes fetch which weights, and from where. runtime/weights moves the bytes.

A *want* says that a node should have a set of weights. For example, two replicas of a new model wait. wants.py chooses
their nodes, and transfers.py lets one node download from the hub while the other reads from that node. Begin with
wants.py.
"""
