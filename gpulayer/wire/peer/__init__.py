"""The formats between nodes: *datagrams* for gossip over UDP, and *frames* for everything on a TLS link.

For example, gossip.py encodes a ping, and datagram.py encrypts it. At the receiver, packet_filter.py authenticates the
datagram, and replay.py rejects a second copy. Begin with messages.py.
"""
