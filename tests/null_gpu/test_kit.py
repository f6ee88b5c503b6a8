"""Rehearse the whole kit on the null GPU, as for a borrowed host: the first part alone, and then with an engine."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.cache import CACHE
from tests.hardware import pack
from tests.hardware.__main__ import GROUPS
from tests.null_gpu.bare_host import bare_host

pytestmark = [pytest.mark.full, pytest.mark.root]

# A usual image for PyTorch, and the headers for the null GPU.
PACKAGES = """
    torch==2.11.0 torchvision==0.26.0 torchaudio==2.11.0 transformers==5.17.0 opencv-python-headless numba scipy
    nvidia-ml-py nvidia-cuda-crt==13.0.* nvidia-cuda-cccl==13.0.*
"""
NEED_KERNELS = {"top", "training", "kernel_assertion", "isolation", "fork_after_pytorch"}


@pytest.fixture
def environment():
    """It is not in the cache, which may be in root's home, because one job runs under another account."""
    if not shutil.which("micromamba"):
        pytest.skip("needs micromamba")
    with tempfile.TemporaryDirectory() as directory:
        prefix = Path(directory, "pytorch")
        Path(directory).chmod(0o755)
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", "python=3.12"], check=True)
        install = [sys.executable, "-m", "uv", "--quiet", "--cache-dir", CACHE / "uv", "pip", "install"]
        subprocess.run([*install, "--python", prefix / "bin/python", *PACKAGES.split()], check=True)
        yield prefix


def run_kit(host, parts, *cases):
    for part in parts:
        assert part.stat().st_size <= 32 * 2**20
        shutil.copy(part, host.home)
    host.run("tar", "xzf", parts[0].name, check=True)
    done = host.run("gpulayer-kit/run", "--time-factor", "4", *cases, capture_output=True)
    print(done.stdout, done.stderr)
    report = json.loads((host.home / "gpu-report/report.json").read_text())
    return done.returncode, report, {name: result["outcome"] for name, result in report["cases"].items()}


def test_every_case_runs_and_only_those_that_need_kernels_are_not_judged(environment, tmp_path):
    with bare_host(environment) as host:
        assert host.run("sh", "-c", f"test -x {sys.executable} || command -v python3.14 python3.15").returncode
        code, _, outcomes = run_kit(host, pack.pack(tmp_path))
        expected = {case.name: "not judged" if case.name in NEED_KERNELS else "passed" for case in GROUPS["basics"]}
        assert (code, outcomes) == (0, expected | {case.name: "skipped" for case in GROUPS["models"]})

        parts = pack.pack(tmp_path, json.loads((host.home / "gpu-report/host.json").read_text()))
        code, report, outcomes = run_kit(host, parts, "models", "suspension")
        expected |= {case.name: "not judged" for case in (*GROUPS["models"], *GROUPS["suspension"])}
        assert (code, outcomes) == (0, expected | {"suspend_jax": "skipped"})
        assert "trimmed" in report["host"]["engine"]


def test_a_faulty_card_fails_its_cases_and_the_others_still_run(environment, tmp_path):
    with bare_host(environment) as host:
        host.driver.hang("cuMemAlloc_v2")
        host.driver.on("cuDeviceGetCount", "wrong", 1)
        parts = pack.pack(tmp_path)
        code, report, outcomes = run_kit(host, parts, "--time-factor", "0.5", "two_shares", "no_gpu", "detect")
        assert (code, outcomes) == (1, {"two_shares": "failed", "no_gpu": "failed", "detect": "passed"})
        assert "OutOfTime" in report["cases"]["two_shares"]["failures"][0]
