"""The sockets between nodes. wire/peer defines what they carry.

A *link* is a TLS connection between two daemons. Raft (raft_links.py) and large files (blob_links.py) have links of
their own, so that a download does not queue ahead of a heartbeat.

For example, a frame for gpu2 waits in send_queue.py while peer_links.py opens a link and handshake.py checks the peer.
frame_stream.py then writes the frame. Begin with peer_links.py.
"""
