"""Decide which machines belong to the cluster. core/gossip decides which of them are alive.

A *clone* is a second daemon on a copy of a data directory. The *key ring* holds the keys that encrypt gossip.

For example, an admin removes gpu3. removal.py notices that it has left the registry, and access_control.py refuses its
packets and links. Begin with access_control.py.
"""
