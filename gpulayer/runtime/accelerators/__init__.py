"""Find this host's GPUs, read their state, and lock them for replicas.

A *declared* device comes from the configuration instead of a driver. A *foreign* process uses a GPU without gpulayer
having started it.

For example, devices.py polls nvml.py, which asks a child process so that a hung driver cannot stop the daemon. Before a
run starts, device_locks.py locks its GPU for the whole host. Begin with devices.py.
"""
