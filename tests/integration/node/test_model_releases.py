"""A model is released from a training again and again, on a disk with room for about five versions."""

import os
import re
import shlex
import shutil
from pathlib import Path

import pytest

from tests.fakes.hub import chat_model
from tests.integration.daemon import wait_for
from tests.integration.programs import PYTHON
from tests.integration.small_disks import MIB, has_files, leave_free, result
from tests.integration.small_disks import small_disks as small_disks
from tests.serving import stand_in_engine
from tests.serving.trainings import written
from tests.serving.weight_jobs import GPU

VERSION_MIB = 20
REVISIONS_MAX = 11
NO_SPACE = "n1 lacks the disk space to store train:out"


class Team:
    """Has a result that is its only copy, and a project whose training writes a new model each time."""

    def __init__(self, small_disks, tmp_path, monkeypatch):
        engine = shlex.join([*PYTHON, stand_in_engine.__file__])
        written(tmp_path / "bin", {"vllm": f'#!/bin/sh\nexec {engine} "$@"\n'.encode()})
        (tmp_path / "bin/vllm").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
        self.node = small_disks(config=GPU)[1]
        self.model = written(tmp_path / "model", chat_model())
        self.thesis = result(self.node.client(), "thesis", 30)
        leave_free(self.node, 21 + 5 * VERSION_MIB)

    def ok(self, *arguments):
        done = self.node.cli(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def train(self):
        grow = f"head -c {VERSION_MIB * MIB} /dev/urandom >> out/model.safetensors"
        self.ok("submit", "--name", "train", "--", "sh", "-c", f"cp -r {self.model} out; {grow}")

    def release(self, revision):
        self.train()
        self.ok("serve", "--name", "tuned", "train:out", *(["--update"] if revision > 1 else []))
        self.wait_serving(revision)
        self.ok("job", "prune", "--free", "train")

    def wait_serving(self, revision):
        self.node.wait_job("tuned", lambda job: (job["revision"], job["state"]) == (revision, "running"))

    def usage(self):
        process = Path(f"/proc/{self.node.process.pid}")
        return {
            "sets": len(self.node.client().weights()),
            "sandboxes": len(list((self.node.data_dir / "sandboxes").glob("j-*"))),
            "open files": len(os.listdir(process / "fd")),
            "memory MiB": int(re.search(r"VmRSS:\s+(\d+)", (process / "status").read_text())[1]) // 1024,
        }

    def revisions_with_weights(self):
        history = self.node.cli_json("job", "history", "tuned")
        return [each["revision"] for each in history if not each["weights_are_gone"]]


@pytest.fixture
def team(small_disks, tmp_path, monkeypatch):
    return Team(small_disks, tmp_path, monkeypatch)


@pytest.mark.root
def test_older_versions_stay_on_a_full_disk_until_they_are_removed(team):
    for revision in range(1, 4):
        team.release(revision)
    leave_free(team.node, 18)
    wait_for(lambda: any("too full" in each for each in team.node.client().node("n1")["warnings"]))
    assert (has_files(team.node, team.thesis), team.revisions_with_weights()) == (True, [3, 2, 1])

    assert "in use by tuned" in team.ok("model", "remove", "tuned")
    wait_for(lambda: 1 not in team.revisions_with_weights())
    assert "its weights are gone" in team.ok("job", "history", "tuned")
    refused = team.node.cli("job", "rollback", "tuned", "--to", "1")
    assert (refused.returncode, "the weights of revision 1 of tuned are gone" in refused.stderr) == (5, True)

    team.ok("job", "rollback", "tuned", "--weights", "--min-healthy", "0s")
    team.wait_serving(4)


@pytest.mark.root
def test_a_release_that_waits_for_disk_space_says_so_and_goes_on(team):
    team.release(1)
    team.thesis.keep()
    team.train()
    # The copy would fit, but would leave the disk too low for the cluster to record anything.
    leave_free(team.node, VERSION_MIB + 6)
    team.ok("serve", "--detach", "--name", "tuned", "train:out", "--update")
    wait_for(lambda: NO_SPACE in team.ok("job", "status", "tuned"))
    (team.node.data_dir / "foreign").unlink()
    team.wait_serving(2)


@pytest.mark.root
@pytest.mark.full
def test_no_new_result_goes_for_a_copy_on_its_way_to_a_second_disk(team, tmp_path):
    weights = team.node.data_dir / "weights"
    shutil.rmtree(weights, ignore_errors=True)
    weights.symlink_to(tmp_path / "second-disk")
    team.train()
    leave_free(team.node, 30)
    team.ok("serve", "--detach", "--name", "tuned", "train:out")
    wait_for(lambda: NO_SPACE in team.ok("job", "status", "tuned"))
    assert has_files(team.node, team.thesis)
    (team.node.data_dir / "foreign").unlink()
    team.wait_serving(1)


@pytest.mark.root
@pytest.mark.full
def test_fifty_releases_cost_no_result_and_stay_within_bounds(team):
    usage = {}
    for revision in range(1, 51):
        team.release(revision)
        if revision > 2:
            team.ok("model", "remove", "tuned")
        assert has_files(team.node, team.thesis), f"release {revision} has deleted the thesis"
        if revision in (15, 50):
            usage[revision] = team.usage()
    assert len(team.node.cli_json("job", "history", "tuned")) == REVISIONS_MAX
    assert {50, 49} <= set(team.revisions_with_weights())
    assert len(team.node.cli_json("job", "list", "--all")) == 2
    before, after = usage.values()
    assert after["sets"] <= 5
    assert after["sandboxes"] <= 51, "only the thesis, and the logs of each revision, may stay"
    assert after["open files"] <= before["open files"] + 5
    assert after["memory MiB"] <= before["memory MiB"] + 20
    assert shutil.disk_usage(team.node.data_dir).free > 15 * MIB
    team.ok("job", "rollback", "tuned", "--weights", "--min-healthy", "0s")
    team.wait_serving(51)
