"""The *sandbox* of an attempt: the directory with its working files, its output and its shim's records.

For example, sandboxes.py creates the directory, and sandbox_account.py gives it to the job's account. After the job's
end, replica_logs.py still reads the output there, until the disk budget has sandbox_usage.py remove it. Begin with
sandboxes.py.
"""
