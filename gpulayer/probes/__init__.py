"""Programs that test a node from inside a job. Each needs only the standard library of Python 3.8.

For example, `gpulayer doctor --gpus` runs gpu.py on each free GPU. A *probe* only prints facts, and core/diagnosis
decides what they mean. Begin with gpu.py.
"""
