"""Save a service's directory as one tar archive, and load such an archive.

For example, `job files db --save db.tar` pauses db, and capture.py copies its files to a spool on the same disk. After
the pause, tar_format.py encodes them for the client. `job files db --load db.tar` sends the archive to a node, where
staged.py unpacks and verifies it. Only then is db restarted, and its new instance takes the staged files as its
directory (runtime/process/start/load.py). Begin with tar_format.py.
"""
