"""Dispatch what arrives from other nodes, and carry HTTP requests between nodes.

For example, gpu2 forwards a user's request to the leader with peer_http.py. On the leader, peer_router.py passes the
incoming stream to the API. Begin with peer_router.py.
"""
