"""The daemon's own log, and the health of its event loop.

For example, if a blocking call delays all tasks by a second, lag.py measures that *lag*. Begin with logging_setup.py.
"""
