"""A collection replaces only its own earlier copy of a task, and never deletes other files."""

import os
import time
from contextlib import closing

import pytest

from gpulayer.files.transfers.collection import CollectionReceiver
from gpulayer.files.transfers.tree_copy import frames_of, name_of
from gpulayer.model.jobs.replicas.session import Frame, Kind, task_frame
from tests.files.bundles import tree


@pytest.fixture
def results(tmp_path):
    return tmp_path / "results"


@pytest.fixture
def collect(tmp_path, results):
    """Provide a function that collects task 0 of a job with the given files, and returns the problems."""

    def run(job, files, path="out", exclude=(), *, name="sweep", overwrite=False):
        sandbox = tree(tmp_path / job, files)
        plan = Frame.of(Kind.PLAN, {"tasks": 1, "present": 0, "jobs": {job: "0"}, "name": name})
        frames = frames_of(str(sandbox / path), name_of(path), may_grow=False, exclude=exclude)
        with closing(CollectionReceiver(str(results), path, exclude, overwrite=overwrite)) as receiver:
            for frame in (plan, task_frame("0", job=job), *frames):
                receiver.take(frame)
        return [each["reason"] for each in receiver.result["missing"]]

    return run


def contents(results):
    return {each.name: each.read_text() for each in (results / "0/out").iterdir()}


@pytest.mark.parametrize("has_other_path", [False, True])
def test_a_rerun_replaces_an_unchanged_copy(collect, results, has_other_path):
    if has_other_path:
        collect("first", {"log": ""}, "log")
    collect("first", {"out/old": "1"})
    collect("second", {"out/new": "2"})
    collect("third", {"out/newest": "3"})
    assert contents(results) == {"newest": "3"}


def test_a_local_file_survives_every_rerun(collect, results):
    """The merged tree was recorded as an unchanged copy, so the second rerun deleted it."""
    tree(results, {"0/out/notes": "mine"})
    for job in ("first", "second", "third"):
        assert not collect(job, {f"out/{job}": ""})
    assert contents(results) == {"first": "", "second": "", "third": "", "notes": "mine"}


def test_an_exclusion_does_not_delete_files_that_were_collected(collect, results):
    files = {"out/n": "1", "out/model.pt": "2"}
    collect("first", files)
    assert not collect("first", files, exclude=["*.pt"])
    assert contents(results) == {"n": "1", "model.pt": "2"}


@pytest.mark.parametrize(("name", "path"), [("other", "out"), ("sweep", "eval/out")])
def test_another_job_or_path_replaces_files_only_with_overwrite(collect, results, name, path):
    collect("first", {"out/n": "1", "out/kept": "1"})
    (problem,) = collect("second", {f"{path}/n": "2"}, path, name=name)
    assert "--overwrite" in problem
    assert contents(results) == {"n": "1", "kept": "1"}
    assert not collect("second", {f"{path}/n": "2"}, path, name=name, overwrite=True)
    assert contents(results) == {"n": "2", "kept": "1"}


@pytest.mark.parametrize("seconds", [-3600, 3600], ids=["before the rerun", "after the rerun"])
def test_an_edited_single_file_is_replaced_only_with_overwrite(collect, results, seconds):
    collect("first", {"n": "1"}, "n")
    edited, edited_at = results / "0/n", time.time() + seconds
    while edited.stat().st_ctime <= (results / ".gpulayer-collected").stat().st_ctime + 0.02:  # a coarse clock
        edited.write_text("mine")
    os.utime(edited, (edited_at, edited_at))
    assert collect("second", {"n": "2"}, "n")
    assert edited.read_text() == "mine"
    assert not collect("second", {"n": "2"}, "n", overwrite=True)
    assert edited.read_text() == "2"


def test_tasks_that_are_left_from_another_job_are_named(tmp_path, results):
    """After a smaller sweep, `results/*/out` silently had the tasks of two experiments."""

    def warnings_of(job, count):
        source = tree(tmp_path / job, {"out/n": job}) / "out"
        plan = {"tasks": count, "present": 0, "jobs": {job: f"0-{count - 1}"}, "name": "sweep"}
        with closing(CollectionReceiver(str(results), "out")) as receiver:
            receiver.take(Frame.of(Kind.PLAN, plan))
            for index in range(count):
                for frame in (task_frame(str(index), job=job), *frames_of(str(source), "out", may_grow=False)):
                    receiver.take(frame)
        return receiver.result.get("warnings")

    assert not warnings_of("first", 4)
    (warning,) = warnings_of("second", 2)
    assert "another job: 2-3" in warning
    assert (results / "3/out/n").read_text() == "first"
    assert not warnings_of("third", 4)
