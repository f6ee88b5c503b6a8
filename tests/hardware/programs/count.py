"""Report how many GPUs CUDA's driver shows to this process."""

import ctypes

from news import tell

cuda, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
error = cuda.cuInit(0) or cuda.cuDeviceGetCount(ctypes.byref(count))
tell("count", gpus=count.value, error=error)
