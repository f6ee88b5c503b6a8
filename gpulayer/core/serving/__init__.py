"""Turn a model into a job: the engines, the memory that they need, and the choice of GPUs.

An *engine* is a server such as vLLM, and a *build* is one installable form of an engine. An *offer* pairs a build with
a kind of device. A *trial* fits the model on one allocation of such devices.

For example, for an 8B model on nodes with 24 GiB GPUs, offers.py lists the builds that the drivers allow. sizing.py
finds the smallest allocation that serves well, choice.py picks an offer, and model_job.py writes the job. Begin with
plan.py.
"""
