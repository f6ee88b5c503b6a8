"""Show the progress of uploads and other transfers, and the use of a node's disk.

For example, while `gpulayer submit` sends a directory, upload_progress.py reports on stderr how much has arrived. Begin
with upload_progress.py.
"""
