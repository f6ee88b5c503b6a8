"""Keep the last hour of measurements, for the plots of the web UI. None of it enters the Raft log.

For example, gpu_meter.py averages a GPU's readings, and history.py stores one *row* for each *step* of time. If a job
runs on two nodes, merge.py adds their rows up. Begin with history.py.
"""
