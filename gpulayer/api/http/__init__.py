"""The HTTP server of the API, and the checks that every operation shares.

A *caller* is the authenticated sender of a request: a token's owner, an account at the unix socket, a job or another
node.

For example, a `job cancel` arrives over TCP. server.py accepts the connection, and connection.py reads the request.
auth.py checks the token, access.py checks the role, and to_leader.py forwards the request unless this node leads.
problems.py turns an exception into a response. Begin with application.py, which takes these steps in order.
"""
