"""Programs that a client ships with its job, and that run on the node without gpulayer, on Python 3.8 or newer."""
