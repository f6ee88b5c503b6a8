"""Read a job by subject.

`Job` stores more than 60 fields side by side. Each view here takes the fields of one subject, which it lists in
`FIELDS`, and answers the questions about them. For example, two flags record a hold, and only three of their four
combinations occur. `job.queueing.hold` names those three.

A job's identity, its replicas and its outcome have no view, because nearly every rule reads them. `Job.principal` is
the view of its owner.

A view only reads. A log command changes the fields themselves, with `replace(job, ...)`.
"""
