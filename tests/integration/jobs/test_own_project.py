"""A researcher's project runs as it was submitted, and its results and records can be told apart later."""

import json
import subprocess
import sys

import pytest

import gpulayer as gl
from tests.cache import CACHE

pytestmark = pytest.mark.shared_daemon

# uv has this backend built in, so it needs no package index.
PYPROJECT = """
[project]
name = "lab"
version = "1"
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""


@pytest.fixture
def project(tmp_path):
    files = {
        "project/pyproject.toml": PYPROJECT,
        "project/src/lab/__init__.py": "",
        "project/train.py": "import lab, os\nprint(open('data/rows').read(), os.environ['RATE'], lab.__file__)\n",
        "project/.gitignore": ".env\n__pycache__\n",
        "project/.env": "RATE=0.5\n",
        "project/__pycache__/old.pyc": "",
        "datasets/rows": "rows",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "project/data").symlink_to(tmp_path / "datasets")
    return tmp_path / "project"


def test_an_absolute_link_works_and_ignored_files_are_named(daemon, project):
    (project / "code").symlink_to(project / "src")
    done = daemon.cli("submit", "--bundle", str(project), "--", "sh", "-c", "readlink code; cat data/rows .env")
    assert done.stdout.split() == ["src", "rows"]
    assert "Git ignores them: .env;" in done.stderr
    assert f"must have its target: data -> {project.parent}/datasets\n" in done.stderr


def test_a_submit_warns_about_what_would_change_its_result(daemon, project):
    (project / ".gitignore").unlink()
    record = project / ".venv/lib/python3.11/site-packages/lab-1.dist-info/direct_url.json"
    for path in (record, project / ".venv/bin/python3", project / ".venv/pyvenv.cfg", project / "ck/step"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}}))
    options = ("--bundle", str(project), "--checkpoint", "ck", "--env", f"PATH={project}/.venv/bin:/bin")
    printed = daemon.cli("submit", *options, "--", "true").stderr
    for text in (".env is shipped", "has a checkpoint in ck", "--env PYTHONPATH=src"):
        assert text in printed


@pytest.mark.full
def test_a_uv_project_runs_as_the_guide_says(daemon, project):
    uv = next(CACHE.glob("uv-*/bin/uv"), None) or pytest.skip("needs the uv that .ci/run installs")
    subprocess.run([uv, "sync", "-q"], cwd=project, check=True)
    options = ("--bundle", str(project), "--env", "PATH", "--env-file", str(project / ".env"))
    done = daemon.cli("submit", *options, "--", "uv", "run", "train.py", env={"PATH": f"{uv.parent}:/usr/bin"})
    assert done.stdout.startswith(f"rows 0.5 {daemon.data_dir}"), done.stderr

    python = ("--", str(project / ".venv/bin/python"), "train.py")
    assert "editable install" in daemon.cli("submit", *options, *python).stderr
    assert str(daemon.data_dir) in daemon.cli("submit", *options, "--env", "PYTHONPATH=src", *python).stdout


def test_two_sweeps_with_one_name_keep_their_results_apart(daemon, project, tmp_path):
    def sweep(script):
        (project / "run").write_text(script)
        job = daemon.client().submit(gl.batch(["sh", "run"], name="sweep", bundle=project, completions=2))
        daemon.wait_ended(job.id)
        return job

    def collected(job):
        code = daemon.cli("job", "cp", f"{job.id}.*:out", str(tmp_path / job.id)).returncode
        return code, [each.read_text().strip() for each in sorted((tmp_path / job.id).glob("*/out"))]

    sweep("echo first > out")
    second = sweep("echo second > out; exit $GPULAYER_INDEX")
    assert collected(second) == (1, ["second"])
    (project / "run").write_text("echo fixed > out")
    fixed = second.rerun(failed=True, bundle=project)
    daemon.wait_ended(fixed.id)
    assert collected(fixed) == (0, ["second", "fixed"])


def test_an_ended_job_shows_its_command_and_memory_and_reruns_with_more(daemon):
    command = [sys.executable, "-c", "import time; held = b'x' * 2**26; time.sleep(12)"]
    job = daemon.batch(command, name="heavy", gpus=1, timeout_seconds=600)

    assert 64 <= daemon.wait_ended(job)["use"]["memory_peak_mib"] < 128
    assert "of memory in one process" in daemon.cli("job", "status", job).stdout
    assert "time.sleep(12)" in daemon.cli("job", "list", "--all").stdout
    again = daemon.cli_json("job", "rerun", job, "--gpu-memory", "1GiB", "--timeout", "2h")["id"]
    spec = daemon.call("GET", f"/v1/jobs/{again}/spec")
    assert (spec["command"], spec["gpus"], spec["gpu_memory_mib"], spec["timeout_seconds"]) == (command, 1, 1024, 7200)
    with pytest.raises(gl.InvalidRequest, match="workdir"):
        daemon.client().job(job).rerun(workdir="/")


def test_prune_removes_nothing_beside_an_unread_description(daemon, tmp_path):
    (tmp_path / "services").mkdir()
    for name in ("web", "other"):
        (tmp_path / f"{name}.toml").write_text(f'[services.{name}]\ncommand = ["sleep", "300"]\n')
    assert daemon.cli("apply", str(tmp_path)).returncode == 0
    moved = (tmp_path / "web.toml").rename(tmp_path / "services/web.toml")

    refused = daemon.cli("apply", str(tmp_path), "--prune")
    assert (refused.returncode, f"{moved} is not read" in refused.stderr) == (2, True)
    assert daemon.job("web")["state"] == "starting"
    moved.write_text(f'set = "another"\n{moved.read_text()}')
    assert daemon.cli("apply", str(tmp_path), "--prune").returncode == 0
    daemon.wait_ended("web")


def test_a_slurm_script_gets_all_variables_and_a_short_temporary_directory(daemon, project):
    program = "import multiprocessing, os; multiprocessing.Manager(); print(*map(os.getenv, ('LR', 'MY_TOKEN')))"
    (project / "run.sh").write_text(f'#!/bin/sh\nTMPDIR=$SLURM_TMPDIR {sys.executable} -c "{program}"\n')
    options = ("--export=ALL", "--bundle", str(project), "-J", "exported", str(project / "run.sh"))
    printed = daemon.cli("sbatch", *options, env={"LR": "0.5", "MY_TOKEN": "x", "DISPLAY": ":0"}).stderr
    daemon.wait_ended("exported")
    assert daemon.output("exported") == ["0.5 None"]
    assert "MY_TOKEN" in printed
    assert "DISPLAY" in printed


def test_sbatch_names_the_lines_that_every_node_repeats(daemon, project):
    lines = ("#!/bin/bash", "uv sync", "RUN=run-$(date +%s%N)", "srun python train.py $RUN", "python merge.py $RUN")
    (project / "run.sh").write_text("\n".join(lines))
    printed = daemon.cli("sbatch", "--dry-run", "-N2", "--bundle", str(project), str(project / "run.sh")).stderr
    (warning,) = (line for line in printed.splitlines() if line.startswith("warning: every node"))
    assert [f"line {number}" in warning for number in (2, 3, 4, 5)] == [True, True, False, True]
    assert "--run-on first-node" in warning
