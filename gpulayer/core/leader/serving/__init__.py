"""Keep models available for the jobs and the callers that need them.

For example, a job with `--uses llm` waits while llm has no replica. used_models.py has the model loaded first, so that
the job cannot take the GPU that its own model needs. A *stand-in* serves a GGUF model on a CPU while other work has its
GPUs. Begin with used_models.py.
"""
