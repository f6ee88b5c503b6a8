"""Which files make a service wait for its host."""

import os
import time

import pytest

from gpulayer.runtime.storage import own_files as module
from gpulayer.runtime.storage.own_files import note_first_ready, own_files
from gpulayer.shim import notes


def write(path):
    time.sleep(0.011)  # the times of files advance in steps
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("x")


@pytest.fixture
def sandbox(tmp_path):
    write(tmp_path / "work/app.py")
    write(tmp_path / "bundle.done")
    write(tmp_path / "work/built-by-the-setup")
    (tmp_path / "runs").mkdir()
    runs = os.open(tmp_path / "runs", os.O_RDONLY)
    os.close(notes.create(runs, 1, {"note": {"setup": True}}))
    os.close(runs)
    return tmp_path


def test_caches_logs_and_the_setups_output_do_not_count(sandbox):
    note_first_ready(sandbox)
    for name in ("a/__pycache__/a.pyc", ".cache/hub/model", "server.log.1", "logs/today", "target/CACHEDIR.TAG"):
        write(sandbox / "work" / name)
    write(sandbox / "work/.jupyter/lab/workspaces/default")
    (sandbox / "work/outside").symlink_to(sandbox)
    assert own_files(sandbox, None) == "none"


@pytest.mark.parametrize("name", ["logs/fit/model.ckpt", "data/000003.log"])
def test_data_that_resembles_a_log_counts(sandbox, name):
    write(sandbox / "work" / name)
    assert own_files(sandbox, None) == "from_start"


def test_use_counts_from_the_first_time_that_it_was_ready(sandbox):
    write(sandbox / "work/data/empty.db")
    note_first_ready(sandbox)
    assert own_files(sandbox, None) == "from_start"
    write(sandbox / "work/app.py")
    note_first_ready(sandbox)
    assert own_files(sandbox, None) == "from_use"


def test_a_workdir_counts_unless_other_hosts_have_it_too(sandbox, monkeypatch):
    write(sandbox / "home/older")
    write(sandbox / "attempt.json")
    assert own_files(sandbox, str(sandbox / "home")) == "none"
    write(sandbox / "home/notebook.ipynb")
    assert own_files(sandbox, str(sandbox / "home")) == "from_start"
    monkeypatch.setattr(module, "file_system_of", lambda *_: "nfs4")
    assert own_files(sandbox, str(sandbox / "home")) == "none"


def test_a_search_that_cannot_finish_finds_files(sandbox, monkeypatch):
    monkeypatch.setattr(module, "SEARCH_SECONDS_MAX", -1)
    assert own_files(sandbox, None) == "from_start"
