"""The values that all layers share, without I/O. Each folder is a subject; the files here serve them all.

*Model* here means the data model. The values that describe machine-learning models are in serving/.

For example, `--gpus 0.5` becomes 500 thousandths (units.py) in a job's immutable specification (jobs/job.py), which the
replicated state holds (state/cluster.py). Many of these values are stored, so a new field needs an entry in
state/features.py. Begin with jobs/job.py.
"""
