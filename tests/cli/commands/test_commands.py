"""Test the output and exit codes of commands against a real daemon."""

import fcntl
import json
import os
import re
import shlex
import signal
import socket
import struct
import subprocess
import termios
import threading
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pytest

from gpulayer.cli.commands.status import print_events
from tests.integration.daemon import Daemon, get, interrupted, wait_for
from tests.wording import pin

SERVE = ("sh", "-c", "exec python3 -u -m http.server --bind $HOST $PORT")
SLEEP = ("--service", "--no-port", "--", "sleep", "300")


def start(daemon: Daemon, *words: str) -> subprocess.Popen[str]:
    """Start a command in its own process group, as a shell would."""
    return subprocess.Popen(
        [*daemon.command, *words],
        env=daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)},
        cwd=daemon.home,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )


def shell(daemon: Daemon, words: str) -> subprocess.CompletedProcess[str]:
    """Run a command through `sh`, so that it can use redirections."""
    return subprocess.run(
        ["sh", "-c", f"{shlex.join(daemon.command)} {words}"],
        env=daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)},
        cwd=daemon.home,
        capture_output=True,
        text=True,
        timeout=60,
    )


# --- output errors --------------------------------------------------------------------------------------------------


def test_an_unwritable_stdout_is_reported_in_one_line(daemon: Daemon) -> None:
    for words in (("status",), ("job", "list", "--json"), ("token", "list")):
        done = shell(daemon, f"{shlex.join(words)} > /dev/full")
        assert done.returncode == 1
        pin(done.stderr)
    done = shell(daemon, "submit -- sh -c 'echo first; sleep 0.5; exit 3' > /dev/full")
    assert done.returncode == 125
    named, error = done.stderr.splitlines()
    assert "submitted as sh" in named
    pin(error)


@pytest.mark.full
def test_exit_codes_survive_an_unwritable_stderr(daemon: Daemon) -> None:
    for words, code in (
        ("job status nothing-of-that-name", 4),
        ("submit --bogus -- true", 125),
        ("submit --detach", 2),
        ("submit -- sh -c 'exit 3'", 125),
        ("job list --data-dir nowhere", 3),
    ):
        assert shell(daemon, f"{words} 2> /dev/full").returncode == code, words


# --- submit: services ---------------------------------------------------------------------------------------------


def test_a_services_submit_returns_when_it_is_ready_with_its_addresses(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--service", "--name", "web", "--replicas", "2", "--spread", "any", *SERVE)
    assert done.returncode == 0, done.stderr
    job_id, *endpoints = done.stdout.splitlines()
    assert job_id.startswith("j-")
    assert len(endpoints) == 2
    for endpoint in endpoints:
        assert "Directory listing" in get(endpoint)
    for index, endpoint in enumerate(endpoints):
        assert f"replica {index}: ready at {endpoint}" in done.stderr
    assert daemon.cli("job", "endpoints", "web").stdout.splitlines() == endpoints
    status = daemon.cli("job", "status", "web").stdout
    assert re.search(
        rf"^task=0 state=ready node=n1 endpoint={re.escape(endpoints[0])} restarts=0 ", status, re.MULTILINE
    )
    daemon.cli("job", "cancel", "web", "--wait", "60s")


def test_a_service_that_fails_is_exit_1_with_reason_code_and_last_lines(daemon: Daemon) -> None:
    done = daemon.cli(
        "submit", "--service", "--name", "crash", "--max-restarts", "1", "--", "sh", "-c", "echo the cause; exit 7"
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "exit code 7" in done.stderr
    assert "  the cause" in done.stderr
    assert "replica 0: exited with code 7 after" in done.stderr
    assert "exit_nonzero: " not in done.stderr
    assert "Traceback" not in done.stderr
    status = daemon.cli("job", "status", "crash").stdout
    assert "state=failed" in status
    assert "last exit: run 2: exit code 7" in status
    assert "    the cause" in status


@pytest.mark.full
def test_a_wait_timeout_names_the_pending_replica(daemon: Daemon) -> None:
    for wait in ("2s", "10s", "50s"):  # a busy machine may take longer to start it
        done = daemon.cli("submit", "--service", "--name", "mute", "--wait", wait, "--", "sleep", "300")
        if f"{wait}: replica 0 is starting: nothing listens" in done.stderr:
            break
        daemon.cli("job", "cancel", "mute", "--wait", "60s")
    assert (done.returncode, done.stdout) == (124, "")
    assert f"job mute is not ready after {wait}: replica 0 is starting: nothing listens on" in done.stderr
    assert "gpulayer job cancel mute" in done.stderr
    assert daemon.cli_json("job", "status", "mute")["state"] == "starting"
    daemon.cli("job", "cancel", "mute", "--wait", "60s")


def test_ctrl_c_leaves_a_service_running_and_says_how_to_stop_it(daemon: Daemon) -> None:
    command = start(daemon, "submit", "--service", "--name", "patient", "--", "sleep", "300")
    assert command.stderr is not None
    command.stderr.readline()  # the job has been accepted
    daemon.wait_job("patient", lambda status: status["state"] == "starting")
    _, stderr = interrupted(command)
    assert command.returncode == 130
    pin(stderr[stderr.index("gpulayer: ") :], daemon.job("patient")["id"])
    assert "Traceback" not in stderr
    assert daemon.cli_json("job", "status", "patient")["state"] in ("starting", "running")
    daemon.cli("job", "cancel", "patient", "--wait", "60s")


def test_a_name_in_use_is_refused(daemon: Daemon) -> None:
    assert daemon.cli("submit", "--detach", "--name", "taken", *SLEEP).returncode == 0
    done = daemon.cli("submit", "--detach", "--name", "taken", *SLEEP)
    assert done.returncode == 5
    assert "taken" in done.stderr
    assert daemon.cli("job", "cancel", "taken", "--wait", "60s").returncode == 0
    assert daemon.cli("job", "cancel", "taken").returncode == 5


# --- submit: batches ----------------------------------------------------------------------------------------------


def test_an_attached_batch_passes_output_and_exit_code_on(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--", "sh", "-c", "echo out; echo err >&2; exit 3")
    assert done.returncode == 3
    assert done.stdout == "out\n"
    named, first_line, *_ = done.stderr.splitlines()
    assert "submitted as sh" in named
    assert first_line == "err"
    assert daemon.cli("submit", "--", "sh", "-c", "kill -TERM $$").returncode == 128 + 15
    assert daemon.cli("submit", "--", "true").returncode == 0
    assert daemon.cli("submit", "--", "no-such-program").returncode == 125


def test_no_line_of_an_attached_batch_is_lost_or_doubled(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--", "sh", "-c", "seq 1 3000; sleep 0.2; seq 3001 5000")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [str(number) for number in range(1, 5001)]


def test_lines_of_several_replicas_are_told_apart(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--replicas", "2", "--spread", "any", "--", "sh", "-c", "echo I am $GPULAYER_REPLICA")
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == ["[0] I am 0", "[1] I am 1"]


def test_the_command_is_passed_on_unchanged(daemon: Daemon) -> None:
    words = ["--service", "--", "a b", "", "$HOME", "--name=x", "-h", "*"]
    shown = ("python3", "-c", "import json, sys; print(json.dumps(sys.argv[1:]))")
    assert json.loads(daemon.cli("submit", "--", *shown, *words).stdout) == words
    assert json.loads(daemon.cli("submit", *shown, *words).stdout) == words


def test_a_waiting_batch_reports_its_reason_and_honours_wait(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--name", "big", "--gpus", "1", "--wait", "1s", "--", "true")
    assert done.returncode == 124
    pin(next(line for line in done.stderr.splitlines() if "warning: " in line))
    pin(done.stderr[done.stderr.index("gpulayer: job big") :])
    status = daemon.cli("status").stdout
    assert re.search(r"^  big .*never_fits", status, re.MULTILINE)
    explained = daemon.cli("job", "explain", "big").stdout
    assert "not on n1: " in explained
    daemon.cli("job", "cancel", "big")


@pytest.mark.full
def test_several_jobs_are_waited_for_together(daemon: Daemon) -> None:
    daemon.batch(["true"], name="good")
    daemon.batch(["sh", "-c", "exit 3"], name="bad")
    daemon.batch(["sleep", "300"], name="slow")
    assert daemon.cli("job", "wait", "good", "good").returncode == 0
    done = daemon.cli("job", "wait", "bad", "good", "--json")
    assert done.returncode == 1
    assert [each["state"] for each in json.loads(done.stdout)] == ["failed", "succeeded"]
    assert "job bad failed: " in done.stderr
    done = daemon.cli("job", "wait", "slow", "good", "--timeout", "500ms")
    assert done.returncode == 124
    pin(done.stderr)
    done = daemon.cli("job", "wait", "slow", "bad", "--timeout", "0s")
    assert done.returncode == 1, "a failure outranks a timeout"
    assert "slow is still running" in done.stderr
    assert daemon.cli("job", "wait").returncode == 2
    assert daemon.cli("job", "wait", "good", "nobody").returncode == 4
    daemon.cli("job", "cancel", "slow")


def test_a_backup_is_written_to_stdout_where_its_name_is_a_dash(daemon: Daemon) -> None:
    done = daemon.cli("cluster", "backup", "-")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["nodes"] == 1


def test_ctrl_c_leaves_a_batch_running(daemon: Daemon) -> None:
    command = start(daemon, "submit", "--name", "long", "--", "sh", "-c", "echo begun; sleep 300")
    assert command.stdout is not None
    assert command.stdout.readline() == "begun\n"
    _, stderr = interrupted(command)
    assert command.returncode == 130
    assert "gpulayer job cancel long" in stderr
    assert daemon.cli_json("job", "status", "long")["state"] == "running"
    daemon.cli("job", "cancel", "long", "--wait", "60s")


def test_a_dry_run_says_where_it_would_go_and_submits_nothing(daemon: Daemon) -> None:
    fits = daemon.cli("submit", "--dry-run", "--name", "dry", "--", "true")
    assert fits.returncode == 0
    assert "replica=0 node=n1" in fits.stdout
    waits = daemon.cli("submit", "--dry-run", "--service", "--gpus", "1", "--", "true")
    assert waits.returncode == 1
    assert "not on n1: " in waits.stdout
    assert daemon.cli("job", "status", "dry").returncode == 4


def test_a_job_file_is_submitted_and_options_win(daemon: Daemon) -> None:
    workdir = daemon.home / "project"
    workdir.mkdir()
    (workdir / "job.toml").write_text(
        'command = ["sh", "-c", "echo $A $B; pwd"]\nname = "from-file"\nworkdir = "."\nstop-grace = "1s"\n'
        '[env]\nA = "1"\nB = "2"\n'
    )
    done = daemon.cli("submit", "--file", "project/job.toml", "--env", "B=3")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["1 3", str(workdir)]
    (workdir / "service.toml").write_text(
        'service = true\nname = "filed"\nno-port = true\ncommand = ["sleep", "300"]\n'
    )
    done = daemon.cli("submit", "--file", "project/service.toml")
    assert done.returncode == 0, done.stderr
    assert daemon.cli("submit", "--file", "project/service.toml").returncode == 5
    daemon.cli("job", "cancel", "filed", "--wait", "60s")


def test_a_relative_workdir_is_resolved_against_the_current_directory(daemon: Daemon) -> None:
    (daemon.home / "here").mkdir()
    done = daemon.cli("submit", "--workdir", "here", "--", "pwd")
    assert done.stdout.splitlines() == [str(daemon.home / "here")]


# --- job … --------------------------------------------------------------------------------------------------------


def test_a_job_that_does_not_exist_is_exit_4(daemon: Daemon) -> None:
    for words in (["status"], ["logs"], ["cancel"], ["wait"], ["endpoints"], ["events"], ["explain"], ["restart"]):
        done = daemon.cli("job", *words, "nobody")
        assert done.returncode == 4, (words, done.stderr)
        assert "nobody" in done.stderr
        assert done.stderr.count("\nhint: ") == 1
    assert daemon.cli("job", "status", "").returncode == 4


def test_json_has_the_keys_that_programs_rely_on(daemon: Daemon) -> None:
    assert daemon.cli("submit", "--service", "--name", "keys", "--no-port", "sleep", "300").returncode == 0
    status = daemon.cli_json("job", "status", "keys")
    assert {"id", "name", "state", "reason", "revision", "replicas"} <= set(status)
    wanted = {"index", "state", "reason", "node", "endpoint", "attempt", "restarts", "last_exit"}
    assert wanted <= set(status["replicas"][0])
    listed = daemon.cli_json("job", "list")
    assert "keys" in [job["name"] for job in listed]
    assert daemon.cli_json("job", "endpoints", "keys") == []
    assert {"leader", "nodes", "gpus", "jobs"} <= set(daemon.cli_json("status"))
    daemon.wait_in_order()
    assert "differences" in daemon.cli_json("audit")
    event = json.loads(daemon.cli("events", "--json").stdout.splitlines()[0])
    assert {"offset", "at_utc", "kind", "text"} <= set(event)
    line = json.loads(daemon.cli("job", "logs", "keys", "--json").stdout.splitlines()[0])
    assert {"at_utc", "replica", "run", "stream", "kind", "text", "offset"} <= set(line)
    assert json.loads(daemon.cli("submit", "--detach", "--json", "true").stdout)["id"].startswith("j-")
    daemon.cli("job", "cancel", "keys", "--wait", "60s")


def test_a_restart_is_a_new_run_and_a_line_in_the_log(daemon: Daemon) -> None:
    assert daemon.cli("submit", "--name", "again", *SLEEP).returncode == 0
    before = daemon.replica("again")
    assert daemon.cli("job", "restart", "again.0").returncode == 0
    after = daemon.wait_replica("again", lambda replica: replica["state"] == "ready" and replica["run"] == 2)
    assert after["pid"] != before["pid"]
    logs = daemon.cli("job", "logs", "again").stdout
    assert "--- run 1 " in logs
    assert "--- run 2 " in logs
    assert daemon.cli("job", "restart", "again.5").returncode == 4
    daemon.cli("job", "cancel", "again", "--wait", "60s")


def test_scaling_reports_progress_and_keeps_other_replicas(daemon: Daemon) -> None:
    """`job stop --shrink` removes exactly the named replica."""
    assert daemon.cli("submit", "--name", "many", "--replicas", "3", "--spread", "any", *SLEEP).returncode == 0
    pids = [replica["pid"] for replica in daemon.cli_json("job", "status", "many")["replicas"]]
    done = daemon.cli("job", "stop", "many.1", "--shrink")
    assert done.returncode == 0, done.stderr
    pin(done.stderr.splitlines()[0])
    left = daemon.cli_json("job", "status", "many")["replicas"]
    assert [(replica["index"], replica["pid"]) for replica in left] == [(0, pids[0]), (2, pids[2])]
    followed = start(daemon, "job", "logs", "many", "-f")
    assert followed.stdout is not None
    assert "--- run 1" in followed.stdout.readline()
    done = daemon.cli("job", "scale", "many", "3")
    assert done.returncode == 0, done.stderr
    output = done.stderr.splitlines()  # a slow start also reports its placement
    pin(output[0])
    assert output[-1] == "replica 1: ready"
    assert daemon.cli("job", "stop", "many.1").returncode == 0
    after = daemon.cli_json("job", "status", "many")["replicas"]
    assert [replica["attempt"] for replica in after] == [1, 3, 1]
    assert [after[0]["pid"], after[2]["pid"]] == [pids[0], pids[2]]
    assert daemon.cli_json("job", "scale", "many", "1", "--detach")["stopped"] == [1, 2]
    assert daemon.cli("job", "scale", "many", "10001").returncode == 2
    for typed, meant in (("+2", 3), ("-1", 1)):  # int("+2") would scale to 2
        refused = daemon.cli("job", "scale", "many", typed)
        assert refused.returncode == 2
        assert f"gpulayer job scale many {meant}\n" in refused.stderr
        pin(refused.stderr)
    assert daemon.cli_json("job", "status", "many")["ready"] == 1
    daemon.cli("job", "cancel", "many", "--wait", "60s")
    assert "[1] --- run 1" in followed.communicate(timeout=60)[0], "new replicas are followed too"


@pytest.mark.full
def test_an_update_waits_for_all_replicas_and_explains_a_rollback(daemon: Daemon) -> None:
    assert daemon.cli("submit", "--name", "new", *SLEEP).returncode == 0
    update = ("job", "update", "new", "--min-healthy", "0s")
    done = daemon.cli(*update, "--env", "A=1", "--env", "B=2", "--", "sleep", "301")
    assert done.returncode == 0, done.stderr
    output = done.stderr.splitlines()
    pin(output[0])
    assert output[-2] == "replica 0: ready"
    assert output[-1].endswith("a second crash restores revision 1")
    assert daemon.cli_json("job", "status", "new")["replicas"][0]["attempt"] == 2
    # A service without a port is ready after a second, and a busy machine may notice its exit later than that.
    fails = ("--min-healthy", "1m", "--unset", "env.A", "--", "sh", "-c", "echo no model; exit 3")
    done = daemon.cli("job", "update", "new", *fails)
    assert done.returncode == 1
    assert re.search(r"revision 3 of new .*rolled back: replica 0: .*code 3", done.stderr), done.stderr
    # The output is that of the failed revision, although `job logs` defaults to the one that is serving.
    assert "\n  no model\n" in done.stderr
    assert "no model\n" in daemon.cli("job", "logs", "new", "--previous").stdout
    wait_for(lambda: daemon.cli_json("job", "status", "new")["state"] == "running")
    history = daemon.cli("job", "history", "new").stdout
    assert re.findall(r"^(\d) +(\w+)", history, re.MULTILINE) == [
        ("4", "current"),
        ("3", "failed"),
        ("2", "replaced"),
        ("1", "replaced"),
    ]
    assert daemon.cli_json("job", "history", "new")[0]["specification"]["env"] == {"A": "1", "B": "2"}
    (daemon.home / "job.toml").write_text('service = true\nport = false\ncommand = ["sleep", "302"]\n')
    assert daemon.cli_json(*update, "--detach", "--file", str(daemon.home / "job.toml"))["changed"] == [
        "command",
        "env.A",
        "env.B",
    ]
    assert daemon.cli("job", "rollback", "new", "--to", "1", "--min-healthy", "0s").returncode == 0
    for words in ((), ("--unset", "tmeout"), ("--gpus", "two")):
        refused = daemon.cli(*update, *words)
        assert refused.returncode == 2, refused.stderr
        pin(refused.stderr)
    daemon.cli("job", "cancel", "new", "--wait", "60s")


@pytest.mark.full
def test_ctrl_c_during_an_update_suggests_rollback_instead_of_cancel(daemon: Daemon) -> None:
    assert daemon.cli("submit", "--name", "kept", *SLEEP).returncode == 0
    command = start(daemon, "job", "update", "kept", "--renew", "--min-healthy", "10m")
    assert command.stderr is not None
    command.stderr.readline()  # the update has been accepted
    wait_for(lambda: daemon.cli_json("job", "status", "kept")["state"] == "updating")
    _, stderr = interrupted(command)
    assert "gpulayer job rollback kept" in stderr
    assert "cancel" not in stderr
    done = daemon.cli("job", "rollback", "kept")
    pin(done.stderr.splitlines()[0])
    daemon.cli("job", "cancel", "kept", "--wait", "60s")


@pytest.mark.full
def test_logs_can_be_chosen_by_run_by_tail_and_by_age(daemon: Daemon) -> None:
    script = "echo run of $GPULAYER_RUN_ID; echo more; exit 1"
    daemon.cli("submit", "--service", "--name", "runs", "--max-restarts", "1", "--", "sh", "-c", script)
    wait_for(lambda: "ended (failed)" in daemon.cli("job", "logs", "runs").stdout)
    every = daemon.cli("job", "logs", "runs").stdout.splitlines()
    assert len([line for line in every if line.startswith("run of ")]) == 2
    runs = [line for line in every if line.startswith("run of ")]
    for number, words in ((slice(0, 1), ("--run", "1")), (slice(1, 2), ("--run", "2")), (slice(0, 2), ("--previous",))):
        chosen = daemon.cli("job", "logs", "runs", *words).stdout.splitlines()
        assert [line for line in chosen if line.startswith("run of ")] == runs[number]
    stamped = daemon.cli("job", "logs", "runs", "-t").stdout.splitlines()
    assert [line.split(" ", 1)[1] for line in stamped] == every
    assert all(re.match(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z ", line) for line in stamped)
    assert daemon.cli("job", "logs", "runs", "--previous", "--run", "1").returncode == 2
    pin(daemon.cli("job", "logs", "runs", "--run", "9").stderr)
    assert len(daemon.cli("job", "logs", "runs", "--tail", "1").stdout.splitlines()) == 1
    assert "more" in daemon.cli("job", "logs", "runs", "--since", "10m").stdout
    time.sleep(1.1)
    assert "more" not in daemon.cli("job", "logs", "runs", "--since", "1s").stdout
    assert daemon.cli("job", "logs", "runs", "--since", "yesterday").returncode == 2


def test_followed_logs_end_with_the_job(daemon: Daemon) -> None:
    script = "for i in 1 2 3; do echo tick $i; sleep 0.3; done"
    daemon.cli("submit", "--detach", "--name", "ticks", "--", "sh", "-c", script)
    done = daemon.cli("job", "logs", "ticks", "-f")
    assert done.returncode == 0
    assert [line for line in done.stdout.splitlines() if line.startswith("tick")] == ["tick 1", "tick 2", "tick 3"]


@pytest.mark.full
def test_a_closed_stdout_exits_141_silently(daemon: Daemon) -> None:
    daemon.cli("submit", "--name", "chatty", "--", "seq", "1", "200000")
    command = start(daemon, "job", "logs", "chatty")
    assert command.stdout is not None
    command.stdout.readline()
    command.stdout.close()
    assert command.stderr is not None
    assert command.stderr.read() == ""
    assert command.wait(60) == 141


def test_waiting_for_a_job_tells_how_it_ended(daemon: Daemon) -> None:
    daemon.cli("submit", "--detach", "--name", "good", "--", "true")
    assert daemon.cli("job", "wait", "good").returncode == 0
    daemon.cli("submit", "--detach", "--name", "bad", "--", "sh", "-c", "exit 9")
    done = daemon.cli("job", "wait", "bad")
    assert done.returncode == 1
    assert "exit code 9" in done.stderr
    daemon.cli("submit", "--detach", "--name", "slow", *SLEEP)
    assert daemon.cli("job", "wait", "slow", "--timeout", "500ms").returncode == 124
    daemon.cli("job", "cancel", "slow", "--wait", "60s")
    assert daemon.cli("job", "endpoints", "slow", "--wait", "1s").returncode == 1


def test_events_resume_after_an_offset(daemon: Daemon) -> None:
    daemon.cli("submit", "--name", "evented", "--", "true")
    lines = daemon.cli("job", "events", "evented", "--offsets").stdout.splitlines()
    assert "evented submitted" in lines[0]
    rest = daemon.cli("job", "events", "evented", "--offsets", "--since", lines[0].split()[0]).stdout.splitlines()
    assert rest == lines[1:]
    plain = daemon.cli("job", "events", "evented").stdout.splitlines()
    assert plain == [line.split(" ", 1)[1] for line in lines]


def test_events_are_sorted_by_time_unless_offsets_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    """An unreachable node delivers its events late. Resuming needs the offset order."""
    subject = {"job": "", "job_name": "", "replica": None, "node": "n1"}
    found = [{"offset": f"o{at}", "at_utc": at, "text": f"at {at}", **subject} for at in (1, 3, 2)]
    for is_raw, order in ((False, ["1", "2", "3"]), (True, ["1", "3", "2"])):
        print_events(found, json=False, follow=False, offsets=is_raw)
        assert [line.split()[-1] for line in capsys.readouterr().out.splitlines()] == order


def test_replicas_with_the_same_waiting_reason_share_one_line(daemon: Daemon) -> None:
    job = daemon.cli("submit", "--detach", "--replicas", "20", "--gpus", "1", "--", "true").stdout.strip()
    shown = daemon.cli("job", "status", job).stdout
    assert re.findall(r"^task=\S+ state=\S+", shown, re.MULTILINE) == ["task=0-19 state=waiting"]
    assert "task=7 state=waiting" in daemon.cli("job", "status", f"{job}.7").stdout
    daemon.cli("job", "cancel", job, "--wait", "60s")
    assert "\ntask=0-19 state=ended" in daemon.cli("job", "status", job).stdout


@pytest.mark.full
def test_job_list_fits_a_terminal_and_is_complete_in_a_pipe(daemon: Daemon) -> None:
    name = "wide-" + "x" * 40
    daemon.cli("submit", "--detach", "--name", name, "--gpus", "1", "--", "true")
    piped = daemon.cli("job", "list").stdout
    assert re.search(rf"^{name} .* never_fits: .*GPU", piped, re.MULTILINE)
    assert "\033" not in piped
    main_side, other_side = os.openpty()
    fcntl.ioctl(other_side, termios.TIOCSWINSZ, struct.pack("4H", 24, 90, 0, 0))
    env = {key: value for key, value in daemon.env.items() if key != "COLUMNS"}
    subprocess.run(
        [*daemon.command, "job", "list", "--data-dir", str(daemon.data_dir)],
        env=env, stdout=other_side, stdin=subprocess.DEVNULL, timeout=60, check=True,
    )  # fmt: skip
    os.close(other_side)
    shown = re.sub(r"\033\[\d*m", "", os.read(main_side, 1 << 16).decode())
    os.close(main_side)
    assert max(len(line) for line in shown.splitlines()) <= 90
    assert re.search(r"^wide-x+…x+ .* waiting .* no node .*…", shown, re.MULTILINE), shown
    for words in (("status",), ("job", "explain", name)):
        assert max(len(line) for line in daemon.cli(*words).stdout.splitlines()[:1]) <= 80
    queued = [line for line in daemon.cli("status").stdout.splitlines() if line.startswith("  ")]
    assert max(len(line) for line in queued) <= 80
    daemon.cli("job", "cancel", name)


# --- progress reports -----------------------------------------------------------------------------------------------


@pytest.mark.full
def test_the_first_failed_run_is_explained_and_each_restart_is_one_line(daemon: Daemon) -> None:
    script = "for i in 1 2 3 4 5 6 7; do echo line $i; done; echo the cause >&2; exit 3"
    submit = start(daemon, "submit", "--service", "--name", "loop", "--wait", "60s", "--", "sh", "-c", script)
    assert submit.stderr is not None
    # These lines appear only if the start is slow.
    slow = ("replica 0: placed on n1", "still waiting: ", "hint: follow its output")
    lines = list(islice((line.rstrip() for line in submit.stderr if not line.startswith(slow)), 10))
    interrupted(submit)
    # If the next run has already begun, only the exit is reported.
    ended = r"replica 0: (exited with code 3 after .*; restarts in \d+ s|exit code 3 after .*)"
    assert re.fullmatch(ended, lines[0])
    assert lines[1:6] == ["  line 4", "  line 5", "  line 6", "  line 7", "  the cause"]
    if "restarts in" in lines[0]:
        assert "`gpulayer job logs loop --previous`" in lines.pop(6)
        pin(lines[6])
    assert all(re.fullmatch(ended, line) for line in lines[7:]), lines
    status = daemon.cli("job", "status", "loop").stdout
    assert status.count("reason: ") == 1
    assert status.count("  the cause\n") == 1  # only the last run's output
    # During the backoff, every run counts as previous.
    daemon.wait_replica("loop", lambda replica: replica["state"] == "backing_off" and replica["run"] >= 3)
    previous = daemon.cli("job", "logs", "loop", "--previous").stdout
    assert previous.count("the cause") >= 3
    assert len([line for line in previous.splitlines() if "exited with code 3" in line]) == previous.count("the cause")
    assert daemon.cli("job", "logs", "loop", "--previous", "--tail", "2").stdout.splitlines()[0].startswith("--- run ")
    daemon.cli("job", "cancel", "loop", "--wait", "60s")


@pytest.mark.full
def test_a_service_that_is_never_ready_or_cannot_start_is_explained_as_well(daemon: Daemon) -> None:
    for name, words in (
        ("mute-2", ("--start-timeout", "1s", "--", "sh", "-c", "echo loading; exec sleep 300")),
        ("absent-2", ("--", "no-such-program")),
    ):
        done = daemon.cli("submit", "--service", "--name", name, "--wait", "6s", *words)
        assert done.returncode == 124
        assert done.stderr.count("until it is cancelled") == 1
        assert done.stderr.count("replica 0: placed on n1") <= 1
        assert ("  loading\n" in done.stderr) == (name == "mute-2")
    daemon.cli("job", "cancel", "mute-2", "absent-2", "--wait", "60s")


@pytest.mark.full
def test_previous_logs_exclude_the_current_run(daemon: Daemon) -> None:
    script = "echo run of $GPULAYER_RUN_ID; test -e once || { touch once; exit 1; }; exec sleep 300"
    assert daemon.cli("submit", "--service", "--no-port", "--name", "second", "sh", "-c", script).returncode == 0
    wait_for(lambda: daemon.replica("second")["run"] == 2 and daemon.replica("second")["state"] == "ready")
    for words in ((), ("--tail", "100")):
        previous = daemon.cli("job", "logs", "second", "--previous", *words).stdout
        assert previous.count("run of ") == 1
        assert "run 2" not in previous
    assert daemon.cli("job", "logs", "second").stdout.count("run of ") == 2
    daemon.cli("job", "cancel", "second", "--wait", "60s")
    assert daemon.cli("job", "logs", "second", "--previous").stdout.count("run of ") == 2


@pytest.mark.full
def test_a_service_that_is_ready_quickly_prints_one_line(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--service", "--name", "swift", "--", *SERVE)
    assert done.returncode == 0
    assert done.stderr.splitlines()[-1] == f"replica 0: ready at {done.stdout.splitlines()[1]}"
    # A slow start adds reminders, which are ignored here.
    at_once = done.stderr.partition("still waiting: ")[0].partition("replica 0: ready at ")[0]
    assert set(at_once.splitlines()) <= {"replica 0: placed on n1"}
    daemon.cli("job", "cancel", "swift", "--wait", "60s")


@pytest.mark.full
def test_two_replicas_on_one_node_get_the_spread_hint(daemon: Daemon) -> None:
    done = daemon.cli(
        "submit", "--service", "--no-port", "--replicas", "2", "--name", "apart", "--wait", "3s", "sleep", "300"
    )
    assert done.returncode == 124
    assert len(re.findall(r"^hint: .*--spread any", done.stderr, re.MULTILINE)) == 2
    assert "replica 1: waiting: " in done.stderr
    detached = daemon.cli("submit", "--detach", "--replicas", "2", "--name", "apart-too", "sleep", "300")
    assert detached.returncode == 0
    assert detached.stdout.startswith("j-")
    assert "--spread any" in detached.stderr
    status = daemon.cli("job", "status", "apart").stdout
    assert "ready=1/2" in status
    assert "ready=1/2" in daemon.cli("job", "status", "apart.0").stdout
    daemon.cli("job", "cancel", "apart", "apart-too", "--wait", "60s")


@pytest.mark.full
def test_an_attached_batch_that_never_fits_shows_how_to_cancel_it(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--name", "stuck", "--gpus", "64", "--wait", "2s", "--", "true")
    daemon.cli("job", "cancel", "stuck")
    assert done.returncode == 124
    (hint,) = (line for line in done.stderr.splitlines() if "`gpulayer job cancel stuck`" in line)
    pin(hint)


@pytest.mark.full
def test_a_job_that_never_fits_warns_when_detached_too(daemon: Daemon) -> None:
    detached = daemon.cli("submit", "--detach", "--gpus", "2", "--name", "never", "true")
    assert detached.returncode == 0
    pin(detached.stderr)
    assert "JOB" not in detached.stderr
    assert "`gpulayer resources detect`" in detached.stderr
    explained = daemon.cli("job", "explain", "never").stdout
    assert "gpulayer job explain" not in explained
    pin(explained, detached.stdout.strip())
    attached = daemon.cli("submit", "--gpus", "2", "--wait", "8s", "--name", "never-2", "true")
    assert attached.returncode == 124
    assert "gpulayer: still waiting: replica 0 " in attached.stderr
    assert daemon.cli("submit", "--detach", "--name", "plain", "true").stderr == ""
    done = daemon.cli("job", "cancel", "never", "never-2")
    assert done.returncode == 0
    assert "job never-2 is cancelled" in done.stderr


@pytest.mark.full
def test_a_local_file_outside_the_sandbox_gets_a_note(daemon: Daemon) -> None:
    (daemon.home / "train.py").write_text("print('trained')\n")
    done = daemon.cli("submit", "--", "cat", "train.py")
    assert done.returncode == 1
    (note,) = (line for line in done.stderr.splitlines() if line.startswith("note: train.py "))
    pin(note)
    done = daemon.cli("submit", "--workdir", ".", "--", "python3", "train.py")
    assert (done.returncode, done.stdout, done.stderr.splitlines()[1:]) == (0, "trained\n", [])
    assert "note:" not in daemon.cli("submit", "--", "echo", "data").stderr


def test_cancelling_several_jobs_reports_each_failure(daemon: Daemon) -> None:
    deaf = ("--service", "--no-port", "--stop-grace", "60s", "--", "sh", "-c", "trap '' TERM; sleep 300 & wait; wait")
    daemon.cli("submit", "--name", "deaf", *deaf)
    daemon.cli("submit", "--name", "deaf-too", *deaf)
    daemon.cli("submit", "--name", "over", "--", "true")
    done = daemon.cli("job", "cancel", "deaf", "over", "deaf-too", "--wait", "300ms")
    assert done.returncode == 124
    assert sorted(re.findall(r"^gpulayer: job (\S+) ", done.stderr, re.MULTILINE)) == ["deaf", "deaf-too", "over"]
    pin("\n".join(line for line in done.stderr.splitlines() if "deaf" in line))
    for name in ("deaf", "deaf-too"):
        os.killpg(daemon.replica(name)["pid"], signal.SIGKILL)
    assert daemon.cli("job", "wait", "deaf", "--timeout", "60s").returncode == 1


def test_ctrl_c_before_the_response_reports_an_unknown_outcome(daemon: Daemon, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        listener.settimeout(60)
        command = start(daemon, "submit", "--url", f"unix://{tmp_path}/s", "--name", "limbo", "--", "true")
        connection, _ = listener.accept()
        with connection:
            assert connection.recv(1)
            stdout, stderr = interrupted(command)
    assert (command.returncode, stdout) == (130, "")
    pin(stderr)
    assert "gpulayer job list" in stderr


@pytest.mark.full
def test_a_batch_whose_output_cannot_be_merged_keeps_its_exit_code(daemon: Daemon) -> None:
    """At most 100 logs can be merged."""
    done = daemon.cli("submit", "--replicas", "101", "--spread", "any", "--", "sh", "-c", "exit 3")
    assert (done.returncode, done.stdout) == (3, "")
    assert re.search(r"^gpulayer: .* 101 replicas", done.stderr, re.MULTILINE)
    assert "--replica 0" in done.stderr


class StderrReader:
    """Collects a command's stderr in the background."""

    def __init__(self, command: subprocess.Popen[str]) -> None:
        self.text = ""
        self._command = command
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._command.stderr is not None
        for line in self._command.stderr:
            self.text += line

    def interrupted(self) -> str:
        """Send Ctrl-C until the command exits, and return its stderr."""
        for _ in range(6):
            os.killpg(self._command.pid, signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                self._command.wait(10)
                break
        self._reader.join(60)
        return self.text


def holds_a_socket(pid: int) -> bool:
    """Return whether a command has connected. These commands open no other socket."""
    try:
        held = [os.readlink(f"/proc/{pid}/fd/{name}") for name in os.listdir(f"/proc/{pid}/fd")]
    except OSError:
        return False
    return any(each.startswith("socket:") for each in held)


@pytest.mark.full
def test_following_commands_report_a_daemon_outage_and_its_end(tmp_path: Path) -> None:
    own = Daemon(tmp_path).start()
    try:
        own.cli("submit", "--name", "on", *SLEEP)
        own.submit(["sleep", "300"], kind="batch", name="bat")
        commands = [
            start(own, *words)
            for words in (
                ("job", "logs", "-f", "on"),
                ("job", "wait", "on"),
                ("job", "endpoints", "--watch", "on"),
                ("events", "-f"),
                ("submit", "--", "sleep", "300"),
            )
        ]
        wait_for(lambda: len(own.cli_json("job", "list")) == 3)
        wait_for(lambda: all(holds_a_socket(command.pid) for command in commands))
        time.sleep(3)  # the start of each response stream is not observable
        own.kill9()
        collected = {command.pid: StderrReader(command) for command in commands}
        wait_for(lambda: all("no daemon" in each.text for each in collected.values()))
        own.start()
        assert own.replica("on")["started_at_utc"] < time.time() - 2
        assert re.search(r" up=\d+s", own.cli("job", "status", "on").stdout)
        assert " up=0s" not in own.cli("job", "status", "on").stdout
        wait_for(lambda: all("the daemon is back" in each.text for each in collected.values()))
        for command in commands:
            stderr = collected[command.pid].interrupted()
            assert stderr.count("no daemon") == 1, (command.args, stderr)
            assert stderr.count("the daemon is back\n") == 1, (command.args, stderr)
            assert "Traceback" not in stderr
    finally:
        own.end()


@pytest.mark.full
def test_devices_are_listed_with_their_holders(tmp_path: Path) -> None:
    config = '[[accelerators]]\nkind = "cuda"\nmodel = "NVIDIA H100 80GB HBM3"\nmemory = "80GiB"\ncount = 2\n'
    own = Daemon(tmp_path, config=config).start()
    try:
        assert own.cli("submit", "--gpus", "0.5", "--name", "half", *SLEEP).returncode == 0
        assert own.cli("submit", "--gpus", "1", "--name", "whole", *SLEEP).returncode == 0
        lines = own.cli("status").stdout.splitlines()
        rows = [re.split(r"\s{2,}", line) for line in lines if "80GiB" in line]
        assert len({name for _, name, *_ in rows}) == 2  # two devices of one model can be told apart
        assert sorted(rest for _, _, *rest in rows) == [
            ["NVIDIA H100 80GB HBM3", "80GiB", "0", "whole.0"],
            ["NVIDIA H100 80GB HBM3", "80GiB", "0.5", "half.0 0.5"],
        ]
        assert max(map(len, lines)) <= 80
        node, shown, *_ = rows[0]
        blocked = own.cli("node", "block", node, "--gpu", shown)  # a displayed name is accepted as an argument
        assert "blocked until" in blocked.stdout, blocked.stderr
    finally:
        own.end()


@pytest.mark.full
def test_a_successful_batch_has_no_reason_or_hint(daemon: Daemon) -> None:
    daemon.cli("submit", "--name", "fine", "--", "sh", "-c", "echo 'a b'")
    status = daemon.cli("job", "status", "fine").stdout
    assert "reason" not in status
    assert "hint" not in status
    assert "command: sh -c 'echo '" in status
    assert daemon.cli_json("job", "status", "fine")["reason"] is None
    assert daemon.replica("fine")["started_at_utc"] > time.time() - 60
    listed = daemon.cli("job", "list", "--state", "ended").stdout
    assert re.search(r"^fine .* succeeded  -  ", listed, re.MULTILINE)
    daemon.cli("submit", "--detach", "--name", "stopped", "--", "sh", "-c", "sleep 300; true")
    daemon.wait_replica("stopped", lambda replica: replica["pid"] is not None)
    daemon.cli("job", "cancel", "stopped", "--wait", "60s")
    assert "background" not in daemon.cli("job", "status", "stopped").stdout


def test_a_missing_program_is_reported_without_the_value_of_path(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--name", "absent", "no-such-program-anywhere")
    assert done.returncode == 125
    assert re.search(r"'no-such-program-anywhere' .*PATH \(on n1\)\n", done.stderr)
    assert "--env PATH" in done.stderr


def test_several_jobs_are_cancelled_or_none_where_a_name_is_wrong(daemon: Daemon) -> None:
    for name in ("many-1", "many-2"):
        assert daemon.cli("submit", "--detach", "--name", name, *SLEEP).returncode == 0
    wrong = daemon.cli("job", "cancel", "many-1", "many-2", "nobody")
    assert wrong.returncode == 4
    pin(wrong.stderr.splitlines()[0])
    assert daemon.job("many-1")["state"] != "cancelled"
    done = daemon.cli("job", "cancel", "many-1", "many-2", "--wait", "60s", "--json")
    assert done.returncode == 0, done.stderr
    assert [job["state"] for job in json.loads(done.stdout)] == ["cancelled", "cancelled"]
    again = daemon.cli("job", "cancel", "many-1")
    assert again.returncode == 5


@pytest.mark.full
def test_a_suggestion_prefers_live_jobs(daemon: Daemon) -> None:
    daemon.cli("submit", "--name", "serve-one", "true")
    assert daemon.cli("submit", "--name", "serving-one", *SLEEP).returncode == 0
    done = daemon.cli("job", "status", "srve-one")
    assert "hint: did you mean serving-one?\n" in done.stderr
    daemon.cli("job", "cancel", "serving-one", "--wait", "60s")


def test_a_missing_token_names_the_flag_and_the_variable(daemon: Daemon) -> None:
    port = json.loads((daemon.data_dir / "api.json").read_text())["port"]
    done = daemon.cli("status", "--url", f"http://127.0.0.1:{port}")
    assert done.returncode == 5
    assert re.search(r"^hint: .*--token.*GPULAYER_TOKEN", done.stderr, re.MULTILINE)


def test_a_wrong_declaration_names_its_file_and_the_nearest_key(tmp_path: Path) -> None:
    own = Daemon(tmp_path, config='[[accelerators]]\nkind = "cuda"\nmodle = "H100"\nmemory = "80GiB"\n')
    done = own.cli("up", "--config", str(own.config_path), "--data-dir", str(own.data_dir))
    assert done.returncode == 2
    assert str(own.config_path) in done.stderr
    pin(done.stderr)


# --- tokens -------------------------------------------------------------------------------------------------------


def test_a_token_is_printed_alone_and_works_until_it_is_revoked(daemon: Daemon) -> None:
    made = daemon.cli("token", "create", "--role", "read", "--label", "a test")
    assert made.returncode == 0, made.stderr
    token = made.stdout.strip()
    assert re.fullmatch(r"gpl_\S+", token)
    listed = daemon.cli_json("token", "list")
    entry = next(entry for entry in listed if entry["label"] == "a test")
    assert token not in json.dumps(listed)
    port = json.loads((daemon.data_dir / "api.json").read_text())["port"]
    url = f"http://127.0.0.1:{port}"
    assert daemon.cli("--url", url, "--token", token, "status").returncode == 0
    assert daemon.cli("status", "--url", url, env={"GPULAYER_TOKEN": token}).returncode == 0
    assert daemon.cli("--url", url, "--token", token, "submit", "--detach", "true").returncode == 5
    assert daemon.cli("--url", url, "status").returncode == 5
    assert daemon.cli("token", "revoke", entry["id"]).returncode == 0
    assert daemon.cli("--url", url, "--token", token, "status").returncode == 5
    assert daemon.cli("token", "revoke", entry["id"]).returncode == 4


# --- leave --------------------------------------------------------------------------------------------------------


def test_leave_is_refused_while_replicas_run(daemon: Daemon) -> None:
    daemon.cli("submit", "--name", "stays", *SLEEP)
    done = daemon.cli("leave")
    assert done.returncode == 5
    assert "--stop-all" in done.stderr
    assert daemon.is_ready()
    daemon.cli("job", "cancel", "stays", "--wait", "60s")


@pytest.mark.full
def test_leave_stops_all_and_the_daemon_ends_with_0(tmp_path: Path) -> None:
    own = Daemon(tmp_path).start()
    try:
        own.cli("submit", "--name", "last", *SLEEP)
        done = own.cli("leave", "--stop-all")
        assert done.returncode == 0, done.stderr
        pin(done.stderr.splitlines()[-1])
        assert own.process is not None
        # The daemon must have exited already, because the next command may need its data directory.
        assert own.process.wait(0.5) == 0
        assert not own.runs_on_host()
    finally:
        own.end()


def test_audit_exits_1_for_an_unknown_replica_process(daemon: Daemon) -> None:
    wait_for(lambda: daemon.cli("audit").returncode == 0)
    stray = subprocess.Popen(
        ["sleep", "60"],
        env=daemon.env | {"GPULAYER_SANDBOX": f"{daemon.data_dir}/sandboxes/j-none.0.1", "GPULAYER_RUN_ID": "x"},
    )
    try:
        done = daemon.cli("audit")
        assert done.returncode == 1
        assert str(stray.pid) in done.stdout
    finally:
        stray.kill()
        stray.wait()
