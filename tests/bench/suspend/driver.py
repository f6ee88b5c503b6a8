"""Move a process's GPU memory into its host memory and back, with the calls that NVIDIA's driver has from 570."""

import ctypes
import time

from tests.hardware.case import Skipped

LOCK_MILLISECONDS_MAX = 20_000


class Driver:
    def __init__(self, *, is_null_gpu):
        self._cuda = ctypes.CDLL("libcuda.so.1")
        self._is_null_gpu = is_null_gpu
        if not is_null_gpu and not hasattr(self._cuda, "cuCheckpointProcessLock"):
            raise Skipped("driver 570")

    def suspend(self, pid):
        """Return the seconds that it took."""
        return self._call("Lock", pid, LOCK_MILLISECONDS_MAX) + self._call("Checkpoint", pid)

    def resume(self, pid):
        """The GPU must have room, because a restore that runs out of memory loses the process."""
        self._cuda.cuInit(0)  # without persistence mode, a restore needs it
        return self._call("Restore", pid) + self._call("Unlock", pid)

    def _call(self, name, pid, first_argument=0):
        if self._is_null_gpu:
            return 0.0  # a rehearsal runs everything else
        began = time.monotonic()
        arguments = (ctypes.c_uint32 * 16)(first_argument)
        error = getattr(self._cuda, f"cuCheckpointProcess{name}")(pid, arguments)
        assert not error, f"cuCheckpointProcess{name} has failed with error {error}"
        return time.monotonic() - began
