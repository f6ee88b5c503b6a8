"""Merge the output of a job's replicas, which is stored on their own nodes, into one stream.

For example, a user follows a job with replicas on gpu1 and gpu2 through gpu1. fetch.py requests gpu2's lines, remote.py
buffers them, and interleave.py orders them with the local lines by time. Each line carries an *offset*, from which the
client resumes after a broken connection. Begin with interleave.py.
"""
