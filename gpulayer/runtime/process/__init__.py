"""Run the replicas' processes on this node. core/agent and core/replica decide when.

An *attempt* is one placement of a replica here, and a *run* is one execution of its command. Each attempt has a
directory, its *sandbox*, and a parent process that outlives the daemon, its *shim*. A new daemon *adopts* the shims
that it finds.

For example, supervisor.py queues a start for attempt.py, and start/ prepares the run and sends it to the shim. The exit
code comes back through shim_connection.py, and run_tracker.py turns it into an event. Begin with supervisor.py.
"""
