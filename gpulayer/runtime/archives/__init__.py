"""Save a service's directory as one tar archive.

For example, `job files db --save db.tar` pauses db, and capture.py copies its files to a spool on the same disk. After
the pause, tar_format.py encodes them for the client.
"""
