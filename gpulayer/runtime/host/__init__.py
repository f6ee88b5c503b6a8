"""Find out what this machine has, apart from its GPUs (runtime/accelerators).

For example, at the daemon's start, detect.py counts the CPUs and the memory that jobs may use, and software.py finds
the version of glibc. The node reports both, and placement compares them with each job's requirements. Begin with
detect.py.
"""
