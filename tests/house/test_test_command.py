"""`.ci/run`, its parts and its workflow agree, and the tests do not see the host's GPUs."""

import os
import re
import subprocess
import sys

import pytest

from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.house.sources import ROOT
from tests.parts import PARTS


@pytest.mark.parametrize("arguments", [["typo"], ["full", "typo"]])
def test_a_wrong_argument_installs_nothing_and_lists_every_part(arguments, tmp_path):
    env = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
    done = subprocess.run([ROOT / ".ci/run", *arguments], env=env, capture_output=True, text=True, timeout=60)
    assert (done.returncode, os.listdir(tmp_path)) == (2, [])
    assert sorted(done.stderr.rpartition(":")[2].split()) == sorted(PARTS)


def test_the_parts_name_only_paths_that_exist():
    assert not [each for paths in PARTS.values() for each in paths if not (ROOT / "tests" / each).exists()]


def test_the_workflow_runs_the_oldest_and_the_newest_python():
    oldest, *_, newest = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert f'python: ["{oldest}", "{newest}"]' in (ROOT / ".github/workflows/gate.yml").read_text()


@pytest.mark.parametrize(("first", "is_seen"), [("pass", True), ("import tests.conftest", False)])
def test_the_gpus_of_the_host_are_hidden_from_tests(first, is_seen, tmp_path):
    nvidia, amd = FakeNvml(tmp_path), FakeKfd(tmp_path)
    uuids = [nvidia.uuids[0], amd.add().uuid]
    program = f"{first}; import gpulayer.__main__"
    command = [sys.executable, "-c", program, "resources", "detect", "--json", "--config", os.devnull]
    found = subprocess.check_output(command, cwd=ROOT, env=os.environ | nvidia.env() | amd.env(), text=True, timeout=60)
    assert [each in found for each in uuids] == [is_seen, is_seen]
