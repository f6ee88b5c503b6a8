"""Test the notes on Slurm scripts and DeepSpeed, and submitting from inside a job."""

import shlex
import sys
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.client.connecting.discovery import find_address
from gpulayer.core.replica.command_lint import at_submit
from tests.integration.daemon import Daemon

ROOT = str(Path(gl.__file__).parents[1])


def test_a_script_with_directives_gets_a_note_that_names_sbatch(daemon: Daemon) -> None:
    (daemon.home / "slurm.sh").write_text("#!/bin/sh\n#SBATCH --gres=gpu:1\n")
    assert "gpulayer sbatch slurm.sh" in daemon.cli("submit", "--dry-run", "--", "bash", "slurm.sh").stderr


@pytest.mark.parametrize(
    ("command", "nodes", "is_noted"),
    [
        ("deepspeed train.py", 2, True),
        ("deepspeed --num_gpus 2 train.py", 2, True),
        ("deepspeed train.py", 1, False),
        ("deepspeed --no_ssh --node_rank 0 train.py", 2, False),
        ("torchrun train.py --deepspeed", 2, False),
    ],
)
def test_deepspeed_on_several_nodes_gets_a_note_that_names_torchrun(command: str, nodes: int, is_noted: bool) -> None:
    findings = at_submit(gl.batch(command.split(), nodes=nodes).spec)
    assert any("torchrun" in each.instead for each in findings) == is_noted


def test_a_submit_inside_a_job_never_becomes_a_local_run(daemon: Daemon, tmp_path: Path) -> None:
    inner = ["env", f"GPULAYER_DATA_DIR={tmp_path}", *daemon.command, "submit", "--", "touch", str(tmp_path / "ran")]
    done = daemon.cli("submit", "--workdir", ROOT, "--", *inner)
    assert done.returncode == 125
    assert "--secret" in done.stderr
    (tmp_path / "lock").touch()  # as after a daemon has stopped
    assert daemon.cli("submit", "--workdir", ROOT, "--", *inner).returncode == 125
    assert not (tmp_path / "ran").exists()


def test_connect_inside_a_job_says_that_no_cluster_is_configured(tmp_path: Path) -> None:
    with pytest.raises(gl.Unreachable, match="--secret"):
        find_address(None, None, {"GPULAYER_JOB_ID": "j-a", "GPULAYER_DATA_DIR": str(tmp_path)})


def test_a_job_reaches_its_cluster_by_the_steps_in_the_hint(daemon: Daemon) -> None:
    token = daemon.cli("token", "create", "--role", "submit").stdout
    assert daemon.cli("secret", "set", "CLUSTER_TOKEN", stdin=token).returncode == 0
    inner = shlex.join([sys.executable, "-m", "gpulayer", "submit", "--name", "inner", "--", "true"])
    line = f"GPULAYER_URL={daemon.url} GPULAYER_TOKEN=$CLUSTER_TOKEN {inner}"
    done = daemon.cli("submit", "--secret", "CLUSTER_TOKEN", "--workdir", ROOT, "--", "sh", "-c", line)
    assert done.returncode == 0, done.stderr
    assert daemon.job("inner")["state"] == "succeeded"
