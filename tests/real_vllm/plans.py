"""Nodes for each pinned vLLM, and the command line that a plan gives it."""

import os
import subprocess

from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.nodes.software import COMPILER, GLIBC, PYTHON_HEADERS, UV

DRIVERS = {
    "0.36.0": (("cuda", "13.0"), ("nvidia", "580.65")),
    "0.32.0": (("cuda", "12.4"), ("nvidia", "550.54")),
}
SOFTWARE = ((COMPILER, "12"), (GLIBC, "2.36"), (PYTHON_HEADERS, "3.11"), (UV, "0.13"))


def cluster(version):
    def node(name):
        gpus = tuple(
            Accelerator(
                uuid=f"{name}{n}",
                kind="cuda",
                vendor="NVIDIA",
                model="H200",
                memory_mib=143771,
                compute_capability="9.0",
            )
            for n in range(8)
        )
        has = Capabilities(
            accelerators=gpus,
            cpus_milli=128_000,
            memory_mib=2**21,
            drivers=DRIVERS[version],
            software=SOFTWARE,
        )
        return Node(id=name, name=name, capabilities=has, advertise="", admitted_at_utc=0)

    return [node(name) for name in "abcd"]


def stored(files, directory):
    directory.mkdir()
    for name, content in files.items():
        if not name.endswith(".safetensors") or name.startswith("consolidated"):
            (directory / name).write_bytes(content)
    return str(directory)


def words_of(plan, weights, directory, variables=None):
    """Run the job's shell script, and return the arguments that it gives the program `vllm`."""
    (directory / "vllm").write_text('#!/bin/sh\nprintf "%s\\0" "$@"\n')
    (directory / "vllm").chmod(0o755)
    environment = {
        "PATH": f"{directory}:{os.defpath}",
        "GPULAYER_WEIGHTS": weights,
        "GPULAYER_HOST": "127.0.0.1",
        "GPULAYER_PORT": "8000",
        "NODE_RANK": "0",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "8001",
    }
    ran = subprocess.run(
        plan.job["command"],
        env=environment | (variables or {}),
        cwd=directory,
        capture_output=True,
        check=True,
        text=True,
    )
    return ran.stdout.split("\0")[:-1]
