"""The leader's duties for jobs: schedules, retries, duplicate instances and the removal of old records.

For example, a schedule is due at 03:00. The replicated state cannot notice that by itself, so timetable.py proposes the
run, and core/cluster/jobs/schedules.py applies it. Begin with backoffs.py, which is a small duty.
"""
