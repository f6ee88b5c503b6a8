"""The daemon's I/O: sockets, disks, processes, containers and GPU drivers. The decisions are in the core layer.

A function whose docstring says "Blocks" must run in a thread, because one event loop serves the whole daemon.

For example, a core returns the effect "start this run". process/ carries it out, and the process's exit comes back to
the core as an event. Begin with drive.py, which is that loop.
"""
