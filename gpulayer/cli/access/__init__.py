"""What the commands for people and logins share.

For example, after `gpulayer cluster remove-person alice`, people_report.py prints her *belongings*: the jobs, files,
secrets and models that she still has. Begin with people_report.py.
"""
