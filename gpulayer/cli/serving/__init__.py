"""The client's side of `gpulayer serve` and `gpulayer chat`.

For example, planning.py asks a daemon for the model's *plan*, which is the job that would serve it, and on_cluster.py
submits that job. start.py follows the download and the engine's start, and report.py prints the URL and the key. Begin
with on_cluster.py.
"""
