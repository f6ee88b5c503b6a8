"""The hardware suite itself, on the gate's fake driver. tests/null_gpu/test_kit.py rehearses the whole kit."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gpulayer.shim import tree
from tests.fakes import nvidia_smi
from tests.fakes.nvml import FakeNvml

ROOT = Path(__file__).parents[2]
PLANTED = """
import ctypes, json, os, signal, subprocess, sys, time
from tests.hardware import __main__ as suite, runner
from tests.hardware.case import Skipped, case

@case(seconds=60)
def fails(trial):
    "A check fails, and the case goes on."
    trial.expect("one is two", 1 == 2)
    trial.figure("later", 3)

@case(seconds=60)
def crashes(trial):
    "Its process dies."
    os.kill(os.getpid(), signal.SIGKILL)

@case(seconds=0.2)
def waits(trial):
    "It waits for ever."
    time.sleep(600)

@case(seconds=2)
def hangs(trial):
    "It hangs where no signal reaches it, as in a driver, and leaves an orphan."
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    orphan = subprocess.check_output(["setsid", "sh", "-c", "sleep 600 >/dev/null & echo $!"])
    trial.figure("orphan", int(orphan))
    time.sleep(600)

@case(seconds=60)
def needs_kernels(trial):
    "The null GPU cannot show it."
    trial.expect_of_card("the sum is right", lambda: True)

@case(seconds=60)
def lacks(trial):
    "The host lacks something."
    raise Skipped("a second card")

@case(seconds=60)
def passes(trial):
    "The earlier results are already in the report."
    trial.expect("six have ended", len(json.loads((trial.logs / "report.json").read_text())["cases"]) == 7)

runner.CLEAN_UP_SECONDS_MAX = 3
suite.GROUPS["planted"] = [fails, crashes, waits, hangs, needs_kernels, lacks, passes]
sys.exit(suite.main())
"""


@pytest.fixture
def nvml(tmp_path):
    nvidia_smi.install(tmp_path / "bin")
    return FakeNvml(tmp_path, gpus=1).add_runtime().keep_records()


def run_suite(tmp_path, nvml, *arguments, program=("-m", "tests.hardware")):
    env = os.environ | nvml.env() | {"PATH": f"{tmp_path}/bin:{os.defpath}"}
    env.pop("CUDA_VISIBLE_DEVICES", None)
    command = [sys.executable, *program, "--report", tmp_path / "report", "--python", sys.executable, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=500)
    return done, json.loads((tmp_path / "report/report.json").read_text())


def outcomes(report):
    return {name: result["outcome"] for name, result in report["cases"].items()}


def test_a_failure_or_a_hang_is_reported_and_stops_no_other_case(tmp_path, nvml):
    done, report = run_suite(tmp_path, nvml, "planted", program=("-c", PLANTED))
    assert done.returncode == 1, done.stderr
    assert outcomes(report) == {
        **dict.fromkeys(("fails", "crashes", "waits", "hangs"), "failed"),
        **{"needs_kernels": "not judged", "lacks": "skipped", "passes": "passed"},
    }
    cases = report["cases"]
    assert (cases["fails"]["failures"], cases["fails"]["figures"]) == (["one is two"], {"later": 3})
    assert cases["waits"]["failures"] == ["OutOfTime: it has not ended within 0.2 s"]
    assert cases["hangs"]["failures"] == ["it hangs, and was killed after its limit of 2 s"]
    assert tree.process_stat(cases["hangs"]["figures"]["orphan"]) is None


def test_cases_that_need_only_the_driver_run_and_add_to_one_report(tmp_path, nvml):
    run_suite(tmp_path, nvml, "detect")
    done, report = run_suite(tmp_path, nvml, "--time-factor", "4", "no_gpu", "training", "turns")
    assert done.returncode == 0, done.stdout + done.stderr
    assert outcomes(report) == {"detect": "passed", "no_gpu": "passed", "training": "skipped", "turns": "skipped"}
    assert report["host"]["cards"] == ["NVIDIA H100 80GB HBM3, 81559 MiB, driver 550.54.15"]
    assert report["host"]["is_null_gpu"]


def test_the_suite_fails_on_a_host_without_a_gpu(tmp_path):
    done, report = run_suite(tmp_path, FakeNvml(tmp_path, gpus=0), "detect", "no_gpu")
    assert (done.returncode, outcomes(report)) == (1, {"detect": "failed", "no_gpu": "skipped"})
    assert "no GPU was detected" in done.stdout
