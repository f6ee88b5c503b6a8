"""SWIM gossip: find out which nodes are alive, and carry each node's record to all others.

A *rumour* says that a member is alive, suspect or dead. A *record* is a node's observed state, which only that node
writes. docs/contributing/gossip.md describes the protocol.

For example, gpu2 misses a probe (probe.py), and other members cannot reach it either (relaying.py). detection.py
spreads a suspicion. Unless gpu2 refutes it in time (refutation.py), gpu2 is declared dead. Begin with core.py.
"""
