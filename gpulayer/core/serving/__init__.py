"""Turn a model into a job: the engines, the memory that they need, and the choice of GPUs."""
