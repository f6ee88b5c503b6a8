"""Record which code a job would run, and notice when its code or its results change.

For example, `gpulayer run` queues a job, and its user then edits the script. code_record.py has recorded the *project*
(project.py) at the submit, and code_check.py finds the difference before the command starts. Begin with code_record.py.
"""
