"""`.ci/run`, its parts and its workflow agree, and the tests do not see the host's GPUs."""

import os
import re
import subprocess
import sys

import pytest

from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.house.sources import ROOT, python_files
from tests.parts import PARTS
from tests.root import IS_ROOT


@pytest.mark.parametrize("arguments", [["typo"], ["full", "typo"]])
def test_a_wrong_argument_installs_nothing_and_lists_every_part(arguments, tmp_path):
    env = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
    done = subprocess.run([ROOT / ".ci/run", *arguments], env=env, capture_output=True, text=True, timeout=60)
    assert (done.returncode, os.listdir(tmp_path)) == (2, [])
    assert sorted(done.stderr.rpartition(":")[2].split()) == sorted(PARTS)


def test_the_mode_root_refuses_another_account():
    done = subprocess.run(
        ["bash", "-c", "id() { echo 1000; }; source .ci/run root"], cwd=ROOT, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, "these tests need root" in done.stderr) == (1, True)


@pytest.mark.parametrize(("disk", "needed"), [("100G 6G", ["7"]), ("100G 7G", []), ("2000G 10G", ["11"])])
def test_the_gate_begins_by_saying_that_the_disk_is_too_full(disk, needed):
    script = f"df() {{ echo {disk}; }}; mkdir() {{ exit; }}; source .ci/run gate"
    done = subprocess.run(["bash", "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert re.findall(r"need (\d+) GiB", done.stderr) == needed


def test_only_the_marker_skips_a_test_for_lack_of_root():
    """Otherwise `.ci/run root` would leave it out. Use `pytest.mark.root`, and `require_root` in a helper."""
    own_check = re.compile(r"skipif\(.*(uid\(|IS_ROOT)| if os\.gete?uid\(\)(:| != 0| or)|(skip\(|reason=).*needs? root")
    files = [path for path in python_files("tests") if str(path) != __file__]
    assert [path for path in files if own_check.search(path.read_text())] == []


SAMPLE = """
import pytest
from tests.root import require_root

@pytest.mark.root
@pytest.mark.parametrize("case", [1, 2])
def test_marked(case): require_root()

def test_forgotten(): require_root()
def test_one(): pytest.skip("no compiler")
def test_two(): pytest.skip("no compiler")
"""


def test_a_forgotten_marker_fails_and_the_failure_follows_the_causes_of_skips(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    options = ["-q", "--disable-plugin-autoload", "-p", "tests.root", "-p", "tests.skips", "-c", os.devnull]
    command = [sys.executable, "-m", "pytest", *options, "--rootdir", tmp_path, "--confcutdir", tmp_path, tmp_path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60).stdout
    assert output.index("2 skipped: no compiler") < output.index("::test_forgotten")
    assert ("2 skipped: needs root" in output) != IS_ROOT
    assert "1 failed" in output


def test_the_parts_name_only_paths_that_exist():
    assert not [each for paths in PARTS.values() for each in paths if not (ROOT / "tests" / each).exists()]


def test_the_package_requires_the_python_that_the_tests_use():
    version = (ROOT / ".python-version").read_text().strip()
    assert f'requires-python = ">={version}"' in (ROOT / "pyproject.toml").read_text()


@pytest.mark.parametrize(("first", "is_seen"), [("pass", True), ("import tests.conftest", False)])
def test_the_gpus_of_the_host_are_hidden_from_tests(first, is_seen, tmp_path):
    nvidia, amd = FakeNvml(tmp_path), FakeKfd(tmp_path)
    uuids = [nvidia.uuids[0], amd.add().uuid]
    program = f"{first}; import gpulayer.__main__"
    command = [sys.executable, "-c", program, "resources", "detect", "--json", "--config", os.devnull]
    found = subprocess.check_output(command, cwd=ROOT, env=os.environ | nvidia.env() | amd.env(), text=True, timeout=60)
    assert [each in found for each in uuids] == [is_seen, is_seen]
