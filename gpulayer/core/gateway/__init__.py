"""The rules of the gateway: which service a request may reach, which replica gets it, and what it costs.

The *catalog* is the leader's list of exposed services, routes and keys. To *eject* a replica is to stop sending it
requests until a probe succeeds. The worker in gpulayer/gateway does the I/O.

For example, a chat arrives. request_body.py reads the model's name, key_access.py checks the key, and limits.py admits
the request. balancer.py chooses a replica with the help of prefixes.py, and tally.py counts the response's tokens.
Begin with catalog.py.
"""
