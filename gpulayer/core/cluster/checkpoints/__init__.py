"""Record where each replica's checkpoint is. runtime/checkpoints moves the files.

For example, a job is preempted on gpu1. checkpoints.py records that gpu1 has the save, and later that gpu2 has a spare
*copy*. The next attempt's assignment lists both as sources. Begin with checkpoints.py.
"""
