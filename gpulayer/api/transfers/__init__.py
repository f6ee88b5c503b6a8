"""The operations that move and keep a job's files.

A *bundle* is the directory that a user uploads with a job. *Results* are the files that a job leaves on its node, and
*inputs* are the results that another job asks for with `--after JOB:PATH`.

For example, bundles.py receives the chunks of an upload, and bundle_copies.py has a second node fetch them, so that the
job survives the loss of the first node. Begin with bundles.py.
"""
