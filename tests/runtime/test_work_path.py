"""A working directory that was outside its sandbox at a crash returns there, wherever the data directory is by then."""

import shutil
from functools import partial

import pytest

from gpulayer.runtime.checkpoints.work_path import move_back, move_back_abandoned, move_out

SANDBOX = "sandboxes/j-a.0.1"
WAYS_BACK = {
    "swept": lambda data: move_back_abandoned(data, is_live=lambda name: False),
    "ended": lambda data: move_back(data / SANDBOX),
}


@pytest.fixture
def crashed(tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    (move_out(data / SANDBOX, "train", lambda name: True) / "save").write_text("step 900")
    return data


@pytest.mark.parametrize("way", WAYS_BACK)
@pytest.mark.parametrize("relocate", [shutil.move, partial(shutil.copytree, symlinks=True)], ids=["mv", "cp"])
def test_the_files_follow_their_data_directory(crashed, tmp_path, relocate, way):
    relocate(crashed, tmp_path / "new")
    WAYS_BACK[way](tmp_path / "new")
    shutil.rmtree(crashed, ignore_errors=True)
    assert (tmp_path / "new" / SANDBOX / "work/save").read_text() == "step 900"
    assert not list((tmp_path / "new/checkpoints/running").iterdir())


def test_an_attempt_that_starts_again_after_the_move_has_its_files_at_both_paths(crashed, tmp_path):
    sandbox = crashed.rename(tmp_path / "new") / SANDBOX
    work = move_out(sandbox, "train", lambda name: True)
    assert (work / "save").read_text() == (sandbox / "work/save").read_text() == "step 900"


def test_the_files_go_only_with_their_sandbox_and_never_while_it_is_live(crashed):
    shutil.rmtree(crashed / SANDBOX)
    move_back_abandoned(crashed, is_live=lambda name: True)
    assert move_out(crashed / "sandboxes/j-a.0.2", "train", lambda name: True) is None
    assert (crashed / "checkpoints/running/train/save").exists()
    move_back_abandoned(crashed, is_live=lambda name: False)
    assert not list((crashed / "checkpoints/running").iterdir())
