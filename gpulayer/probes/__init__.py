"""Programs that test a node from inside a job. Each needs only the standard library of Python 3.8.

For example, `gpulayer doctor --gpus` runs gpu.py on each free GPU. A *probe* only prints facts, and core/diagnosis
decides what they mean. Begin with gpu.py.

The exception is triton_kernel.py, which `serve` runs with an engine's Triton, and which judges its own result.
"""
