"""Compile and load one Triton kernel. Exit with 1 only if the C compiler is missing or the assembler is wrong.

core/serving/probe.py runs this in vLLM's environment, from a file, because `triton.jit` reads a kernel's source. The
kernel runs in a child, which may abort or hang. Any other failure may be this test's own, so it must not stop a model.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from importlib import import_module

SECONDS_MAX = 90
# In the words of Triton 3.8 and of the programs that it runs. core/replica/causes.py has the advice for each.
KNOWN_ERRORS = (
    r"Failed to find C compiler",
    r"fatal error: (Python|stdlib)\.h: No such file",
    r"cannot execute .cc1.",
    r"Cannot find ptxas",
    r"Triton only support CUDA",
    r"Value 'sm_\w+' is not defined for option 'gpu-name'",
    r"PTX version \S+ does not support target",
    r"Triton Error \[CUDA\]: .{0,200}(kernel image is invalid|no kernel image is available|unsupported toolchain)",
)


def launch_kernel() -> None:
    def empty() -> None:
        pass

    import_module("triton").jit(empty)[(1,)]()


def main() -> int:
    with tempfile.TemporaryFile("w+", errors="replace") as file:
        command = [sys.executable, __file__, "launch"]
        child = subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True)
        try:
            child.wait(SECONDS_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)  # with its compiler
            print(f"Triton's kernel was not tested: it took more than {SECONDS_MAX} seconds")
            return 0
        file.seek(0)
        output = file.read()
    print(output, end="")
    if child.returncode == 0:
        print("Triton has compiled and loaded a kernel")
        return 0
    if any(re.search(error, output) for error in KNOWN_ERRORS):
        return 1
    print("Triton's kernel was not tested: the error above may not concern the model")
    return 0


if __name__ == "__main__":
    if sys.argv[1:] == ["launch"]:
        launch_kernel()
    else:
        sys.exit(main())
