"""The encodings of everything that leaves a process: CBOR for nodes and disks, and JSON for users.

For example, a job's specification arrives as JSON (api/job_spec.py), and codec.py encodes it for the Raft log. Other
releases must be able to read these formats, so tests/formats locks them. Begin with codec.py.
"""
