"""The daemon's side of `gpulayer serve`: collect the facts from which core/serving plans a model's job.

A *plan* here is the engine, the GPUs and the command for one model. It is not a plan of core/placement.

For example, for a model on the hub, model_parts.py reads its list of files and its configuration, and new_plans.py
returns the job that would serve it. If the command is repeated, model_services.py finds the service that already runs.
Begin with model_plans.py.
"""
