"""Read a job by subject.

`Job` stores more than 60 fields side by side. Each view here takes the fields of one subject, which it lists in
`FIELDS`, and answers the questions about them. For example, two flags record a hold, and only three of their four
combinations occur. `job.queueing.hold` names those three.

A view only reads. A log command changes the fields themselves, with `replace(job, ...)`.
"""

# These fields have no view. Nearly every rule reads them, and `Job` itself has their methods.
IDENTITY = ("id", "name", "number", "submitted_at_utc", "submitted_at_index")
PROGRESS = ("replicas", "tasks", "stopping", "outcome", "ended_at_utc", "skipped_attempts", "outlasts_outages")
# Their view is `Job.principal`, and model/access has their rules.
ACCESS = ("owner", "agent", "declared_access", "closes_by_access", "gets_created_account")
