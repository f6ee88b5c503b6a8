"""Do what follows the end of a batch job's attempt, before the cluster learns of that end.

For example, task 2 of a sweep exits with 0. held_reports.py keeps that report back while steps.py records the files
that the task has written. So a user who sees the task succeed also finds its record and its warnings. A step touches
the user's files only through runtime/process/job_account.py.
"""
