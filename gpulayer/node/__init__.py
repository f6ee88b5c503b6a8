"""The daemon, which connects the pure cores to the I/O of the runtime layer.

Every node runs membership/, worker/, disk/ and gateway/. Voters and standbys also hold the log (raft/), and one voter
runs leader/. An *upkeep* is a background task that keeps one kind of data in order.

For example, on `gpulayer up`, config_loader.py validates the settings, startup.py forms or joins a cluster, and
daemon.py starts the components. Begin with daemon.py.
"""
