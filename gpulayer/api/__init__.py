"""The HTTP API of a daemon. The command line, the Python client, the web UI and other nodes all use it.

An *operation* is a handler with its method, path and role. The folders of operations have the same subjects as those in
core/cluster and cli, such as jobs/, nodes/ and weights/. http/ is the server, and components/ is all that a handler can
use of its daemon.

For example, http/application.py authenticates `POST /v1/jobs` and forwards it to the leader, where jobs/submission.py
proposes a command to the Raft log. Begin with http/operations.py.
"""
