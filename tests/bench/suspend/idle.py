"""idle.py torch|jax GIB: hold random data on the GPU, as a notebook does, and print their sum for each line of input.

The line `cpu` gets an answer without a call of CUDA.
"""

import json
import os
import signal
import sys

signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job would ignore it
blocks = range(int(sys.argv[2]))
if sys.argv[1] == "jax":
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    import jax

    data = [jax.device_put(jax.random.bits(jax.random.key(each), (2**28,)), jax.devices("gpu")[0]) for each in blocks]
else:
    import torch

    data = [torch.randint(2**30, (2**27,), device="cuda") for _ in blocks]

line = "gpu"
while line:
    total = None if line.startswith("cpu") else sum(int(block.sum()) for block in data)
    print(json.dumps({"pid": os.getpid(), "sum": total}), flush=True)
    line = sys.stdin.readline()
