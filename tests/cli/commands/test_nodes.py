"""Test joining, draining and leaving with two nodes on this host."""

import json
import re
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gpulayer.cli.commands.nodes import troubles
from tests.integration.daemon import Daemon, wait_for
from tests.wording import pin

SLEEP = ("--service", "--no-port", "--", "sleep", "300")


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Daemon]:
    running = Daemon(tmp_path / "n1", name="n1").start()
    try:
        yield running
    finally:
        running.cli("leave", "--stop-all")
        running.end()


@pytest.fixture
def second(tmp_path: Path) -> Iterator[Daemon]:
    """Provide a daemon that is not started yet."""
    made = Daemon(tmp_path / "n2", name="n2")
    try:
        yield made
    finally:
        made.end()


def join_command(daemon: Daemon, *words: str) -> tuple[str, list[str]]:
    """Create a join token, and return it with the printed `gpulayer up` arguments."""
    done = daemon.cli("token", "create", "--join", "--advertise", "127.0.0.1", *words)
    assert done.returncode == 0, done.stderr
    variable, *command = shlex.split(done.stdout)
    name, _, token = variable.partition("=")
    assert name == "GPULAYER_JOIN_TOKEN"
    return token, command


def join(first: Daemon, second: Daemon) -> None:
    token, command = join_command(first)
    second.start("--join", command[command.index("--join") + 1], env={"GPULAYER_JOIN_TOKEN": token})


def document(daemon: Daemon, *words: str) -> Any:
    done = daemon.cli(*words, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def nodes(daemon: Daemon) -> set[str]:
    return {node["name"] for node in document(daemon, "status")["nodes"]}


def test_a_node_on_loopback_says_what_a_join_token_needs(first: Daemon) -> None:
    done = first.cli("token", "create", "--join")
    assert done.returncode == 5
    assert done.stdout == ""
    assert "gpulayer up --bind 0.0.0.0" in done.stderr
    assert "gpulayer token create --join --advertise 127.0.0.1" in done.stderr


def test_the_printed_command_has_ports_and_a_directory_of_its_own(first: Daemon) -> None:
    token, command = join_command(first)
    assert token.startswith("gpj_")
    assert command[:2] == ["gpulayer", "up"]
    assert command.count("0") == 3
    assert "--data-dir" in command
    assert token not in command, "ps would show it to other users"


@pytest.mark.full
def test_join_and_api_token_options_cannot_be_mixed(first: Daemon) -> None:
    for words in (
        ("--join", "--role", "read"),
        ("--role", "read", "--uses", "2"),
        ("--role", "read", "--node", "n2"),
        (),
        ("--join", "--for", "7"),
        ("--join", "--node", ""),
        ("--join", "--node", "n2", "--uses", "2"),
    ):
        done = first.cli("token", "create", *words)
        assert done.returncode == 2, (words, done.stdout)


@pytest.mark.full
def test_a_second_node_joins_is_seen_by_both_and_leaves(first: Daemon, second: Daemon) -> None:
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    (token,) = (each for each in document(second, "token", "list") if each["role"] == "join")
    assert token["uses_left"] == 0
    status = wait_for(lambda: not (told := document(second, "cluster", "status"))["log_unknown"] and told)
    assert (status["leader"], status["voters"], status["nodes"]) == ("n1", ["n1"], 2)

    done = second.cli("submit", "--name", "web", "--replicas", "2", "--wait", "60s", *SLEEP)
    assert done.returncode == 0, done.stderr
    unasked = second.cli("node", "remove", "n1", "--abandon-replicas")
    assert unasked.returncode == 2
    assert re.search(r"n1: web\.\d", unasked.stderr)
    pin(unasked.stderr, numbers=False)
    refused = second.cli("leave")
    assert refused.returncode == 5
    pin(refused.stderr)

    done = second.cli("leave", "--stop-all")
    assert done.returncode == 0, done.stderr
    pin(done.stderr.splitlines()[0])
    assert second.process is not None
    assert second.process.wait(60) == 0
    wait_for(lambda: nodes(first) == {"n1"})
    for daemon in (first, second):
        assert "gpj_" not in daemon.log_path.read_text()


@pytest.mark.full
def test_a_draining_node_becomes_drained_once_it_is_empty(first: Daemon) -> None:
    job = first.batch(["sleep", "300"], name="long")
    first.wait_replica(job, lambda replica: replica["state"] == "ready")
    assert "long.0 runs to its end" in first.cli("node", "drain", "n1").stdout
    assert "alive,draining" in first.cli("node", "list").stdout
    words = [*first.command, "node", "drain", "n1", "--wait", "--data-dir", str(first.data_dir)]
    with subprocess.Popen(words, env=first.env, stderr=subprocess.PIPE, text=True) as waiting:
        try:
            assert waiting.stderr is not None
            pin(waiting.stderr.readline())
            first.restart9()
            first.cancel(job)
            assert waiting.wait(20) == 0, "a drain takes hours, so the wait must survive a daemon restart"
        finally:
            waiting.kill()
    assert "alive,drained" in first.cli("node", "list").stdout
    assert "state=alive,drained" in first.cli("node", "status", "n1").stdout
    assert document(first, "node", "status", "n1")["marks"] == ["drained"]
    assert document(first, "node", "drain", "n1")["marks"] == ["drained"]
    first.cli("node", "uncordon", "n1")
    assert "drained" not in first.cli("node", "list").stdout


def test_a_node_without_a_record_is_shown_as_joining() -> None:
    node = {"state": "alive", "reason": None, "is_self": False, "devices": [], "blocks": [], "gpu_detect": "ok"}
    node |= {"undetected": []}
    (note,) = troubles(node | {"record": "none"})
    pin(note)
    assert troubles(node | {"record": "current"}) == []


@pytest.mark.full
def test_a_joined_node_restarts_without_join_options(first: Daemon, second: Daemon) -> None:
    """Both nodes are killed, and use ephemeral ports."""
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    for daemon in (first, second):
        daemon.kill9()
    for daemon in (first, second):
        daemon.start()
    for daemon in (first, second):
        seen = lambda daemon=daemon: {each["name"]: each["state"] for each in document(daemon, "node", "list")}  # noqa: E731
        wait_for(lambda seen=seen: seen() == {"n1": "alive", "n2": "alive"}, what=seen)


@pytest.mark.full
def test_a_copied_configuration_does_not_rename_a_node(first: Daemon, second: Daemon) -> None:
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    second.stop()
    second.name = "n1"
    second.start()
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    for daemon in (first, second):
        told = wait_for(lambda daemon=daemon: document(daemon, "node", "status", "n2")["warnings"])  # type: ignore[misc]
        pin(told[0])
        assert told[0] in second.log_tail()


@pytest.mark.full
def test_a_node_that_lost_its_certificate_rejoins_only_with_its_own_token(first: Daemon, second: Daemon) -> None:
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    second.stop()
    (second.data_dir / "trust" / "node.pem").unlink()
    (second.data_dir / "trust" / "node.key").unlink()

    def is_away() -> bool:
        """While the daemon may still be restarting, the leader takes a second one with its id for a clone."""
        (node,) = (each for each in document(first, "node", "list") if each["name"] == "n2")
        return node["reason"].startswith("daemon stopped")

    wait_for(is_away)
    token, command = join_command(first)
    words = command[command.index("--join") :]
    assert second.spawn(*words, env={"GPULAYER_JOIN_TOKEN": token}).wait(60) == 5
    output = second.log_tail()
    assert re.search(r"already a member.* n2", output)
    assert "gpulayer token create --join --node n2" in output

    done = first.cli("token", "create", "--join", "--advertise", "127.0.0.1", "--node", "n2")
    assert done.returncode == 0, done.stderr
    pin(done.stderr, re.findall(r"revoke (\S+)$", done.stderr)[0])
    variable, *command = shlex.split(done.stdout)
    assert command[:3] == ["gpulayer", "up", "--join"], "the node keeps its own directory and ports"
    (own,) = (each for each in document(first, "token", "list") if each["node"] == "n2")
    assert own["uses_left"] == 1
    assert "for node n2: 1 use left" in first.cli("token", "list").stdout
    second.start(*command[2:], env={"GPULAYER_JOIN_TOKEN": variable.partition("=")[2]})
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})


@pytest.mark.full
def test_a_node_of_one_cluster_joins_no_other(first: Daemon, second: Daemon) -> None:
    second.start()
    second.stop()
    token, command = join_command(first)
    process = second.spawn("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
    assert process.wait(60) == 5
    assert str(second.data_dir) in second.log_tail().splitlines()[-2]
    assert "--abandon-state" in second.log_tail()


@pytest.mark.full
def test_ctrl_c_during_a_join_exits_without_a_traceback(first: Daemon, second: Daemon) -> None:
    token, _ = join_command(first)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        asking = second.spawn("--join", f"127.0.0.1:{silent.getsockname()[1]}", env={"GPULAYER_JOIN_TOKEN": token})
        silent.settimeout(60)
        with silent.accept()[0]:
            asking.send_signal(signal.SIGINT)
            assert asking.wait(60) == 130
    assert "Traceback" not in second.log_tail()


@pytest.mark.full
def test_a_spent_token_ends_the_start_with_its_reason(first: Daemon, second: Daemon, tmp_path: Path) -> None:
    token, command = join_command(first)
    second.start("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
    third = Daemon(tmp_path / "n3", name="n3")
    try:
        process = third.spawn("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
        assert process.wait(60) == 5
        assert "no uses left" in third.log_tail()
    finally:
        third.end()


def test_node_commands_accept_a_dotted_host_name(daemon: Daemon) -> None:
    for command in ("cordon", "uncordon", "block", "unblock", "status"):
        done = daemon.cli("node", command, f"{daemon.name}.example.org")
        assert done.returncode == 0, done.stderr


@pytest.mark.full
def test_a_cancellation_that_waits_for_a_stopped_daemon_says_so(first: Daemon, second: Daemon) -> None:
    join(first, second)
    assert (
        first.cli("submit", "--service", "--no-port", "--name", "far", "--node", "n2", "sleep", "300").returncode == 0
    )
    second.process.terminate()
    second.process.wait(60)
    done = first.cli("job", "cancel", "far", "--wait", "1s")
    assert (done.returncode, "--force" in done.stderr) == (124, False)
    assert "n2 is unsupervised" in done.stderr
    assert "far.0 stops when the daemon on n2 is back" in done.stderr
    second.start()
    assert first.wait_ended("far")["state"] == "cancelled"
