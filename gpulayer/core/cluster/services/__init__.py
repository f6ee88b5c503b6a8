"""Apply the commands that update, scale and restart services, and record their working directories.

A *revision* is one version of a service's specification. A *group* is the set of processes that serve as one replica
across several nodes.

For example, updates.py adds revision 2. Each old instance is *leaving* until its successor is ready, and left_files.py
records a directory that it leaves behind. Begin with updates.py.
"""
