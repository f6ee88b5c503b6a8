"""Test gl.Executor against a real daemon. The functions are local, so that they are pickled by value."""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import as_completed, wait
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import gpulayer as gl
from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import Hosts


@pytest.fixture
def client(daemon: Daemon) -> Any:
    return daemon.client()


def jobs(client: Any, name: str) -> list[Any]:
    return [job for job in client.jobs("all") if job["name"].startswith(f"{name}-")]


def test_a_map_is_one_array_with_results_in_order(client: Any) -> None:
    with gl.Executor(4, client=client, name="squares") as executor:
        assert list(executor.map(lambda a, b: a * b, range(80), range(99), chunksize=2)) == [n * n for n in range(80)]
        assert list(executor.map(abs, [])) == []
    (job,) = jobs(client, "squares")
    assert (job["tasks"]["succeeded"], job["tasks"]["parallelism"]) == (40, 4)


def test_a_map_with_a_buffer_takes_an_endless_input(client: Any) -> None:
    with gl.Executor(2, client=client, name="endless") as executor:
        results = executor.map(abs, itertools.count(-2), buffersize=1)
        assert [next(results), next(results)] == [2, 1]


def test_an_exception_arrives_in_its_place_with_the_remote_traceback(client: Any) -> None:
    class Odd(Exception):
        pass

    def check(number: int) -> int:
        if number == 1:
            raise Odd(number)
        return number

    with gl.Executor(client=client) as executor:
        results = executor.map(check, range(3), chunksize=3)
        assert next(results) == 0
        with pytest.raises(Odd) as raised:
            next(results)
        assert "in check" in str(raised.value.__cause__)


def test_a_task_without_a_usable_result_fails_only_its_future(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "only_here", ModuleType("only_here"))
    threads = threading.active_count()
    with gl.Executor(client=client) as executor:
        killed = executor.submit(lambda: os.kill(os.getpid(), signal.SIGKILL))
        vanished = executor.submit(os._exit, 0)
        unpicklable = executor.submit(lambda: threading.Lock())
        not_shipped = executor.submit(id, sys.modules["only_here"])
        exits = executor.submit(sys.exit, 3)
        good = executor.submit(dict, a=1)
        assert len(list(as_completed([killed, vanished, unpicklable, not_shipped, exits, good], 60))) == 6
        assert threading.active_count() <= threads + 1
    assert isinstance(killed.exception(), gl.JobEnded)
    assert "KILL" in str(killed.exception())
    assert isinstance(vanished.exception(), gl.JobEnded)
    assert "lock" in str(unpicklable.exception())
    assert "bundle=" in str(not_shipped.exception())
    assert isinstance(exits.exception(), SystemExit)
    assert good.result() == {"a": 1}


def test_queued_and_running_futures_can_be_cancelled(client: Any) -> None:
    executor = gl.Executor(1, client=client, name="cancel")
    running, queued, next_one = (executor.submit(time.sleep, seconds) for seconds in (300, 300, 0))
    wait_for(running.running)
    assert queued.cancel()
    assert running.cancel()
    assert not wait([running, queued, next_one], 60).not_done
    running, queued = executor.submit(time.sleep, 300), executor.submit(time.sleep, 300)
    wait_for(running.running)
    executor.shutdown(wait=False, cancel_futures=True)
    assert (queued.cancelled(), running.running()) == (True, True)
    running.cancel()
    executor.shutdown()
    assert [job["state"] for job in jobs(client, "cancel")] == ["cancelled", "succeeded", "cancelled"]
    with pytest.raises(RuntimeError):
        executor.submit(abs, 1)


def test_a_map_that_times_out_cancels_its_tasks(client: Any) -> None:
    with gl.Executor(2, client=client, name="slow") as executor:
        results = executor.map(time.sleep, [300] * 50, timeout=0.1)
        wait_for(lambda: jobs(client, "slow"))
        with pytest.raises(TimeoutError):
            next(results)
    assert jobs(client, "slow")[0]["state"] == "cancelled"


def test_a_later_map_gets_the_workers_that_become_free(client: Any, tmp_path: Path) -> None:
    def meet(own: str, other: str) -> None:
        (tmp_path / own).touch()
        while not (tmp_path / other).exists():
            time.sleep(0.01)

    with gl.Executor(2, client=client) as executor:
        executor.submit(meet, "first", "a")
        assert list(executor.map(meet, "ab", "ba", timeout=60)) == [None, None]


@pytest.mark.full
def test_large_arguments_are_split_into_several_arrays(client: Any) -> None:
    blobs = [os.urandom(9 * 2**20) for _ in range(2)]
    with gl.Executor(client=client, name="large") as executor:
        assert list(executor.map(lambda blob: blob[::-1], blobs)) == [blob[::-1] for blob in blobs]
    assert len(jobs(client, "large")) == 2


@pytest.mark.parametrize("option", ["bundle", "workdir"])
def test_a_task_imports_the_projects_modules_and_needs_no_packages(client: Any, tmp_path: Path, option: str) -> None:
    (tmp_path / "project.py").write_text("answer = 42\n")
    (tmp_path / ".gitignore").write_text(".*\ncalls\n")
    (bare := tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} -I -S "$@"\n')
    bare.chmod(0o755)
    with gl.Executor(client=client, python=str(bare), **{option: tmp_path}) as executor:
        assert executor.submit(lambda: __import__("project").answer).result(60) == 42


def test_another_python_version_is_a_clear_error(client: Any, tmp_path: Path) -> None:
    source = "import runpy, sys; sys.version_info = (3, 8); del sys.argv[0]; "
    source += "runpy.run_path(sys.argv[0], None, '__main__')"
    (other := tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} -c "{source}" "$@"\n')
    other.chmod(0o755)
    with gl.Executor(client=client, python=str(other)) as executor, pytest.raises(gl.InvalidRequest, match=r"3\.8"):
        executor.submit(abs, 1).result(60)
    with gl.Executor(client=client, python="/missing") as executor, pytest.raises(gl.JobEnded, match="/missing"):
        executor.submit(abs, 1).result(60)


@pytest.mark.parametrize("options", [{"max_workers": 0}, {"nodes": 2}, {"gpus": -1}, {"bundle": "/missing"}])
def test_invalid_options_are_refused_at_once(client: Any, options: dict[str, Any]) -> None:
    with pytest.raises(gl.InvalidRequest):
        gl.Executor(client=client, **options)


def test_a_program_finishes_its_calls_before_it_exits(daemon: Daemon, tmp_path: Path) -> None:
    source = f"import gpulayer as gl, os; gl.Executor().submit(os.mkdir, {str(tmp_path / 'made')!r})"
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    subprocess.run([sys.executable, "-c", source], env=env, check=True, timeout=60)
    assert (tmp_path / "made").exists()


def test_a_forked_child_does_not_wait_for_its_parents_calls(daemon: Daemon) -> None:
    source = """
import gpulayer as gl, multiprocessing, time
future = gl.Executor().submit(time.sleep, 300)
child = multiprocessing.get_context("fork").Process(daemon=True)
child.start()
child.join(10)
future.cancel()
assert child.exitcode == 0
"""
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    subprocess.run([sys.executable, "-c", source], env=env, check=True, timeout=60)


@pytest.mark.full
def test_a_call_that_is_submitted_during_a_restart_runs(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, 1).start()
    try:
        with gl.Executor(client=hosts[1].client()) as executor:
            assert executor.submit(abs, -1).result(60) == 1
            hosts[1].kill9()
            future = executor.submit(abs, -2)
            assert not wait([future], 1).done
            hosts[1].start()
            assert future.result(60) == 2
    finally:
        hosts.end()


@pytest.mark.full
def test_a_future_survives_a_restart_and_reports_a_lost_node(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, 2).start()
    try:
        with gl.Executor(client=hosts[1].client(), node="n2", lost_after_seconds=1) as executor:
            lost = executor.submit(time.sleep, 300)
            wait_for(lost.running)
            hosts[1].restart9()
            assert executor.submit(abs, -1).result(120) == 1
            hosts[2].kill9()
            error = lost.exception(120)
        assert isinstance(error, gl.JobEnded)
        assert error.state == "lost"
    finally:
        hosts.end()


@pytest.mark.full
def test_optuna_runs_its_trials_through_the_executor(client: Any) -> None:
    optuna = pytest.importorskip("optuna")
    study = optuna.create_study()
    with gl.Executor(3, client=client) as executor:
        trials = [study.ask() for _ in range(8)]
        futures = {executor.submit(lambda x: (x - 2) ** 2, each.suggest_float("x", -5, 5)): each for each in trials}
        for future in as_completed(futures, 120):
            study.tell(futures[future], future.result())
    assert study.best_value == min((each.params["x"] - 2) ** 2 for each in study.trials)


POOLS = """
import dataclasses, functools, multiprocessing, pickle
import gpulayer as gl

@dataclasses.dataclass
class Point:
    x: int

def doubled(function):
    return functools.wraps(function)(lambda number: function(2 * number))

def prepare(value):
    global offset
    offset = value

@doubled
def load(number):  # the runner has a function of this name too
    return Point(number + offset)

def negated(number):
    return -number

def main(method, passed):
    with multiprocessing.get_context(method).Pool(1, prepare, [10]) as pool:
        found = [pool.map_async(each, [1]).get(60)[0] for each in (load, negated, passed)]
    return pickle.loads(pickle.dumps(found))

with gl.Executor() as executor:
    for found in executor.map(main, ["fork", "spawn", "forkserver"], [negated] * 3, chunksize=3):
        print(found == [Point(12), -1, -1])
"""


def test_a_call_can_use_a_pool_with_the_functions_and_classes_of_the_main_script(daemon: Daemon) -> None:
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    done = subprocess.run([sys.executable, "-c", POOLS], env=env, capture_output=True, text=True, timeout=240)
    assert done.stdout.split() == ["True"] * 3, done.stderr
