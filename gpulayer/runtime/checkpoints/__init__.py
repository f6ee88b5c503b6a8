"""Carry a job's checkpoint from one attempt to the next.

For example, a job is preempted on gpu1. Its shim waits for the save (shim/saves.py), and the log records where the save
is (core/cluster/checkpoints/checkpoints.py). On gpu2, runtime/process/start/gate.py holds the command back until
restore.py has fetched the files. A *copy* is a spare on a second node (node/checkpoint_upkeep.py). Begin with store.py.
"""
