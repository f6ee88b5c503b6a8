"""Record which models the jobs with `--uses` need, and which models answer on a CPU as a *stand-in*.

For example, an evaluation is submitted with `--uses llm`. model_access.py finds that model among those that the owner
may call, used_models.py records when the job may start, and got_revisions.py records which revision answered it. Begin
with used_models.py.
"""
