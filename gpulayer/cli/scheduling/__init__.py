"""The options and texts that concern the queue and the owners' limits.

An *outlook* is the answer to "when does this job start?". For example, in the status of a waiting job, outlook.py
prints the expected start and the jobs that are in the way. Begin with outlook.py.
"""
