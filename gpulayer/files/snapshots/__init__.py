"""Snapshots: the copies of a project in which the jobs from `gpulayer run --snapshot` work.

For example, PROJECT/.gpulayer/runs/train-20270301-091500-7f3a/ has a copy of train.py, a link to data/, and an empty
out/. `private_plan` decides from a project's declaration what is copied, linked or left out. `making` carries out
that `plan`. The `manifest` lists the result, so whatever else the directory has later is an output of the job. Read
`private_plan` first.

`git_directory` makes a snapshot a work tree of the project's repository, and `patch` brings its frozen code back.

All of this runs under the account of the project's user, and blocks.
"""
