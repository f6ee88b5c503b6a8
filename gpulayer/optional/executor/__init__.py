"""`gpulayer.Executor`, which runs Python functions as batch jobs. Begin with executor.py."""
