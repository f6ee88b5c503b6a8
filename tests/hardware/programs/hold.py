"""hold.py GIB [SECONDS]: hold GPU memory, with only the driver."""

import ctypes
import sys
import time

from news import tell

cuda, context, address = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p(), ctypes.c_uint64()


def call(name, *arguments):
    if error := getattr(cuda, name)(*arguments):
        sys.exit(f"{name} has failed with error {error}")


call("cuInit", 0)
call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
call("cuCtxSetCurrent", context)
for _ in range(int(sys.argv[1])):
    call("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(2**30))
tell("holding")
time.sleep(int(sys.argv[2]) if sys.argv[2:] else 3600)
