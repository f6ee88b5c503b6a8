"""`gpulayer top`, a live view of the cluster in a terminal. Only terminal.py does I/O.

For example, when the daemon sends a new *overview*, tables.py turns it into rows, screen.py lays them out, and
terminal.py draws the lines that have changed. Begin with screen.py.
"""
