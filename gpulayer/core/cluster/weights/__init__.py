"""Hold a model or an update until another job has produced its weights.

For example, a user serves `train:out` while the *source job* `train` still runs. job_weights.py holds the specification
until source_jobs.py finds that the files exist. If the training for an update fails, missing_updates.py records that
the model still has its old weights. Begin with job_weights.py.
"""
