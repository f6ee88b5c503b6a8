"""Apply the commands that take a job from its submission to its end.

An *array* is a sweep of independent *tasks*. A *gang* is a batch job on several nodes, whose *ranks* start and stop
together. A *gate* holds an attempt's command back until the attempt is prepared.

For example, submission.py queues a job. When its node reports a failure (replica_reports.py), retries.py queues another
attempt, or termination.py ends the job and updates the jobs that wait for it. Begin with submission.py.
"""
