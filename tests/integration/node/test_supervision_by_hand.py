"""Supervision survives outside interference: removed files, stopped processes and resource limits."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import GPULAYER, Daemon, children, environment, get, is_alive, read, remove, wait_for
from tests.integration.programs import python, serve, sh

# Ignores its stop signal, as does its child, which has its own session.
DEAF = """
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.fork() == 0:
    os.setsid()
print(os.getpid(), flush=True)
time.sleep(1000)
"""


def spawner_of(daemon: Daemon) -> int:
    (pid,) = [child for child in children(daemon.pid) if b"gpulayer/shim/" in read(f"/proc/{child}/cmdline")]
    return pid


@pytest.mark.full
def test_a_service_whose_stop_needed_a_kill_can_be_restarted(daemon: Daemon) -> None:
    """On Linux 6.18, a process that is created in a previously killed cgroup is killed immediately."""
    job = daemon.submit(python(DEAF), port=False, stop_grace_seconds=0.2)
    before = daemon.wait_replica(job, lambda replica: replica["state"] == "ready")
    wait_for(lambda: len(daemon.output(job)) == 2)
    daemon.call("POST", f"/v1/jobs/{job}/restart", {})
    after = daemon.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["pid"] != before["pid"])
    assert (after["run"], after["restarts"]) == (2, 0)


@pytest.mark.parametrize("removed", ["runs", "logs", "."])
@pytest.mark.full
def test_directories_removed_by_hand_are_there_for_the_next_run(daemon: Daemon, removed: str) -> None:
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    before = daemon.replica(job)
    remove(Path(before["sandbox"]) / removed)
    os.kill(before["pid"], signal.SIGKILL)
    after = daemon.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["pid"] != before["pid"])
    get(after["endpoint"], "/say/here-again")
    wait_for(lambda: "here-again" in daemon.output(job), what=lambda: daemon.log_lines(job))
    wait_for(lambda: len(daemon.shims_on_host()) == 1)


@pytest.mark.parametrize("removed", ["shim.sock", "shim.json", "attempt.json", "runs"])
@pytest.mark.full
def test_a_supervisor_whose_files_were_removed_is_found_by_the_next_daemon(daemon: Daemon, removed: str) -> None:
    """P8: the daemon must adopt the shim, rather than kill its healthy run and leave the lock held."""
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    before = daemon.replica(job)
    remove(Path(before["sandbox"]) / removed)
    daemon.restart9()
    daemon.wait_ready(job)
    assert daemon.replica(job)["pid"] == before["pid"]
    os.kill(before["pid"], signal.SIGKILL)
    after = daemon.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["restarts"] == 1)
    assert after["last_exit"]["signal"] == 9
    wait_for(lambda: len(daemon.shims_on_host()) == 1)
    daemon.wait_in_order()


def test_a_sandbox_removed_by_hand_is_no_reason_to_run_a_batch_twice(daemon: Daemon, tmp_path: Path) -> None:
    """P4: the next daemon finds no record of the run on disk, and must still not start a second one."""
    count = tmp_path / "count"
    batch = daemon.batch(sh(f"echo x >> {count}; exec sleep 1000"))
    service = daemon.submit(serve())
    daemon.wait_ready(service)
    wait_for(count.exists)
    first = {job: daemon.wait_replica(job, lambda replica: replica["pid"] is not None) for job in (batch, service)}
    for replica in first.values():
        remove(Path(replica["sandbox"]))
    daemon.restart9()
    assert daemon.wait_ended(batch)["replicas"][0]["reason"]["code"] == "supervisor_killed"
    again = daemon.wait_replica(service, lambda replica: replica["state"] == "ready")
    assert count.read_text() == "x\n"
    assert again["restarts"] == 1
    assert not [replica for replica in first.values() if is_alive(replica["pid"])]
    wait_for(lambda: len(daemon.shims_on_host()) == 1)
    daemon.wait_in_order()


@pytest.mark.full
def test_why_a_command_could_not_be_executed_survives_the_daemon(daemon: Daemon) -> None:
    """The reason must stay `bad_command` and not become `spawn_failed`."""
    job = daemon.submit(["/no/such/program"], port=False)
    # The next start is eight seconds away, so the new daemon is up before it.
    before = daemon.wait_replica(job, lambda replica: replica["state"] == "backing_off" and replica["run"] == 4)
    daemon.restart9()
    after = daemon.replica(job)
    assert (after["state"], after["restarts"]) == ("backing_off", 3)
    assert before["reason"]["code"] == after["reason"]["code"] == "bad_command"


@pytest.mark.full
def test_a_timeout_also_ends_a_service_that_waits_for_its_next_start(daemon: Daemon) -> None:
    job = daemon.submit(sh("exit 1"), port=False, timeout_seconds=11)  # halfway between two starts
    ended = daemon.wait_ended(job)
    starts = [line["at_utc"] for line in daemon.log_lines(job) if line["kind"] == "run_started"]
    assert ended["ended_at_utc"] - starts[-1] < 2 ** (len(starts) - 1), "the job must end before the next start is due"
    assert (ended["state"], ended["replicas"][0]["reason"]["code"]) == ("failed", "timeout")
    assert ended["replicas"][0]["last_exit"]["code"] == 1


@pytest.mark.full
def test_a_daemon_started_with_sigchld_ignored_starts_replicas(make_daemon: DaemonMaker) -> None:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    daemon = make_daemon()
    try:
        daemon.spawn()
    finally:
        signal.signal(signal.SIGCHLD, before)
    wait_for(daemon.is_ready, what=daemon.log_tail)
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    assert get(daemon.replica(job)["endpoint"]) == "hello"


@pytest.mark.full
def test_a_stopped_spawner_is_replaced_and_leaves_no_supervisor_behind(daemon: Daemon) -> None:
    """If the old spawner resumed, it would execute its unread request and start an unwanted shim."""
    kept = daemon.submit(serve(), name="kept")
    daemon.wait_ready(kept)
    spawner = spawner_of(daemon)
    os.kill(spawner, signal.SIGSTOP)
    late = daemon.submit(serve(), name="late")
    # A job that is cancelled earlier never reaches the spawner.
    daemon.wait_replica(late, lambda replica: replica["state"] == "starting")
    daemon.cancel(late)
    assert daemon.wait_ended(late)["state"] == "cancelled"
    wait_for(lambda: not is_alive(spawner))
    wait_for(lambda: len(daemon.shims_on_host()) == 1)
    daemon.wait_in_order()


@pytest.mark.full
def test_a_daemon_with_few_descriptors_ends_nothing_and_lists_nothing_dead(make_daemon: DaemonMaker) -> None:
    """A file that cannot be opened for lack of descriptors must not count as missing, or healthy runs would be
    dropped."""
    daemon = make_daemon().start()
    job = daemon.submit(serve(), replicas=24, spread="any")

    def tried() -> bool:
        return len(daemon.shims_on_host()) == 24

    wait_for(tried, what=lambda: len(daemon.shims_on_host()))
    runs = {pid for pid in daemon.runs_on_host() if is_alive(pid)}
    assert runs
    daemon.kill9()
    # Enough for the daemon and only some of the shims, which it adopts at once. It may fail, but must report that.
    daemon.command = ["/bin/sh", "-c", 'ulimit -n 38; exec "$@"', "sh", *GPULAYER]
    daemon.spawn()
    wait_for(
        lambda: not daemon.is_running or "shim.silent" in daemon.log_tail(200).rpartition("voter.recovered")[2],
        what=daemon.log_tail,
    )
    assert runs <= daemon.runs_on_host()
    daemon.kill9()
    daemon.command = [*GPULAYER]
    daemon.start()
    daemon.wait_ready(job)
    assert runs <= daemon.runs_on_host()
    wait_for(lambda: len(daemon.shims_on_host()) == 24)
    daemon.wait_in_order()


@pytest.mark.full
def test_audit_can_look_at_a_tree_of_any_depth(daemon: Daemon, tmp_path: Path) -> None:
    script = tmp_path / "deeper"
    script.write_text('#!/bin/sh\n[ "$1" = 0 ] && { echo deep; exec sleep 1000; }\n"$0" $(($1-1))\n:\n')
    script.chmod(0o755)
    job = daemon.submit([str(script), "1100"], port=False, stop_grace_seconds=0.2)
    wait_for(lambda: daemon.output(job) == ["deep"])
    daemon.wait_in_order()
    daemon.cancel(job)
    daemon.wait_ended(job)
    daemon.wait_nothing_left()


@pytest.mark.full
def test_audit_finds_what_a_stopped_daemon_cannot_mend(daemon: Daemon) -> None:
    """The audit inspects the host independently, before the daemon can notice that the shim was killed."""
    job = daemon.submit(serve(), name="web")
    daemon.wait_ready(job)
    (shim,) = daemon.shims_on_host()
    (run,) = daemon.runs_on_host()
    variables = dict(os.fsdecode(each).split("=", 1) for each in environment(run) if each)
    stray = subprocess.Popen(["/bin/sleep", "1000"], env=variables, cwd="/", start_new_session=True)
    try:
        found = wait_for(daemon.differences)
        assert [each["pids"] for each in found] == [[stray.pid]]
        os.kill(daemon.pid, signal.SIGSTOP)
        os.kill(shim, signal.SIGKILL)
        os.kill(daemon.pid, signal.SIGCONT)
        # The killed shim's run is ended along with every process that has its run id, including the stray.
        daemon.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["restarts"] == 1)
        assert stray.wait(60) == -signal.SIGTERM
        daemon.wait_in_order()
    finally:
        stray.kill()
        stray.wait(60)
