"""Tell the user where a model's weights come from.

For example, a model is served from `train:out` while the job `train` still runs. Its weights are *pending*, and
pending_weights.py waits for them. Later, weight_sources.py names that job in the model's status. Begin with
weight_sources.py.
"""
