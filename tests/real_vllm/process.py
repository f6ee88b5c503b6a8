"""A real vLLM without a GPU, from the environment that .ci/install-vllm has built."""

import json
import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.cache import CACHE


class Rejected(Exception):
    """vLLM has raised an exception."""


def python_of(version):
    return CACHE / f"vllm-{version}/bin/python"


class Vllm:
    def __init__(self, version, process):
        self.version, self._process = version, process

    def call(self, function, *arguments):
        """Call a function of inside.py."""
        print(json.dumps([function, *arguments]), file=self._process.stdin, flush=True)
        response = json.loads(self._process.stdout.readline())
        if "error" in response:
            raise Rejected(response["error"])
        return response["result"]


@contextmanager
def running(version, home):
    """`home` gets vLLM's caches and its log."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(home),
        "HF_HUB_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_TARGET_DEVICE": "cpu",
        "OMP_NUM_THREADS": "1",
    }
    command = [python_of(version), "-P", Path(__file__).with_name("inside.py")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        open(home / "vllm.log", "w") as log,
        subprocess.Popen(command, env=environment, stderr=log, **pipes) as process,
    ):
        try:
            yield Vllm(version, process)
        finally:
            process.kill()
