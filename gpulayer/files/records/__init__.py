"""Records of the sizes and times of a job's files. They show that a file has changed, and never who has written it.

For example, `run --snapshot` lists the linked data/ at the submit (linked_data.py). When the job starts, its node lists
data/ again, and warns that data/train.txt has changed (start_check.py). When a task has ended, its node records which
files were written meanwhile (task_files.py). collisions.py compares the records of two tasks, and
files/jobs/changed_results.py compares a record with the files that somebody reads later. Begin with listing.py.

All of this runs under the job's account, and blocks. No record enters the replicated log.
"""
