"""Interpret what `gpulayer doctor` has observed, and name the likely cause and its fix.

For example, probes/gpu.py prints *facts*, such as the error that the driver has returned. facts.py parses them, gpu.py
names the cause, and comparison.py decides whether the GPU itself is at fault. Begin with gpu.py.
"""
