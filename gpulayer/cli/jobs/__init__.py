"""Build a job from options or a file, follow it, and print its status.

To *follow* a job is to wait for it and show its progress. A *local run* is a job without a daemon, for which the
command starts a *private node*.

For example, for `gpulayer submit -- python train.py`, job_options.py declares the options, preflight.py warns about
likely mistakes, submission.py submits the job, and follow.py waits for it. Begin with submission.py.
"""
