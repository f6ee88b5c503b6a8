"""A second node on this host, by the words that the first one prints; what `leave` says on either."""

from __future__ import annotations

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
    """Not started yet."""
    made = Daemon(tmp_path / "n2", name="n2")
    try:
        yield made
    finally:
        made.end()


def command_for_the_next(daemon: Daemon, *words: str) -> tuple[str, list[str]]:
    """The token, and the words of the command, as they are printed."""
    done = daemon.cli("token", "create", "--join", "--advertise", "127.0.0.1", *words)
    assert done.returncode == 0, done.stderr
    variable, *command = shlex.split(done.stdout)
    name, _, token = variable.partition("=")
    assert name == "GPULAYER_JOIN_TOKEN"
    return token, command


def join(first: Daemon, second: Daemon) -> None:
    token, command = command_for_the_next(first)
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
    token, command = command_for_the_next(first)
    assert token.startswith("gpj_")
    assert command[:2] == ["gpulayer", "up"]
    assert command.count("0") == 2
    assert "--data-dir" in command
    assert token not in command, "ps shows a command's words to everybody"


@pytest.mark.full
def test_the_words_of_the_two_kinds_of_tokens_are_not_mixed(first: Daemon) -> None:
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
    assert "given up with n1: web." in unasked.stderr
    assert "add --yes" in unasked.stderr
    refused = second.cli("leave")
    assert refused.returncode == 5
    assert re.search(r"1 job has not ended here \(web with 1 of its 2 replicas\)", refused.stderr)

    done = second.cli("leave", "--stop-all")
    assert done.returncode == 0, done.stderr
    assert done.stderr.startswith("ends job web, 1 of its 2 replicas not on n2\n"), done.stderr
    assert second.process is not None
    assert second.process.wait(60) == 0
    wait_for(lambda: nodes(first) == {"n1"})
    for daemon in (first, second):
        assert "gpj_" not in daemon.log_path.read_text()


def test_a_drained_node_is_called_so_once_nothing_of_it_is_left(first: Daemon) -> None:
    job = first.batch(["sleep", "300"], name="long")
    first.wait_replica(job, lambda replica: replica["state"] == "ready")
    assert "long.0 runs to its end" in first.cli("node", "drain", "n1").stdout
    assert "alive,draining" in first.cli("node", "list").stdout
    words = [*first.command, "node", "drain", "n1", "--wait", "--data-dir", str(first.data_dir)]
    with subprocess.Popen(words, env=first.env, stderr=subprocess.PIPE, text=True) as waiting:
        assert waiting.stderr is not None
        assert waiting.stderr.readline().startswith("1 replica left: long.0 runs to its end")
        first.restart9()
        first.cancel(job)
        assert waiting.wait(20) == 0, "a drain takes hours, and daemons are restarted meanwhile"
    assert "alive,drained" in first.cli("node", "list").stdout
    assert "state=alive,drained" in first.cli("node", "status", "n1").stdout
    assert document(first, "node", "status", "n1")["marks"] == ["drained"]
    assert document(first, "node", "drain", "n1")["marks"] == ["drained"]
    first.cli("node", "uncordon", "n1")
    assert "drained" not in first.cli("node", "list").stdout


def test_a_node_whose_record_is_not_here_yet_is_said_to_join() -> None:
    node = {"state": "alive", "reason": None, "is_self": False, "devices": [], "blocks": [], "gpu_detect": "ok"}
    node |= {"undetected": []}
    assert troubles(node | {"record": "none"}) == ["it is joining: what it has and runs is not known here yet"]
    assert troubles(node | {"record": "current"}) == []


@pytest.mark.full
def test_a_node_that_joined_comes_back_without_a_word_of_it(first: Daemon, second: Daemon) -> None:
    """Also after both were killed: their ports were others with each start, and none knew where the other one was."""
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
def test_a_copied_configuration_gives_no_node_the_name_of_another(first: Daemon, second: Daemon) -> None:
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    second.stop()
    second.name = "n1"
    second.start()
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    for daemon in (first, second):
        told = wait_for(lambda daemon=daemon: document(daemon, "node", "status", "n2")["warnings"])  # type: ignore[misc]
        assert "calls this node n1; its cluster knows it as n2" in told[0]
    assert "calls this node n1" in second.log_tail()


@pytest.mark.full
def test_a_node_that_lost_its_certificate_comes_back_with_a_token_made_for_it_and_no_other(
    first: Daemon, second: Daemon
) -> None:
    join(first, second)
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})
    second.stop()
    (second.data_dir / "trust" / "node.pem").unlink()
    (second.data_dir / "trust" / "node.key").unlink()

    def is_away() -> bool:
        return all(each["state"] != "alive" for each in document(first, "node", "list") if each["name"] == "n2")

    wait_for(is_away)
    token, command = command_for_the_next(first)
    words = command[command.index("--join") :]
    assert second.spawn(*words, env={"GPULAYER_JOIN_TOKEN": token}).wait(60) == 5
    said = second.log_tail()
    assert "is a member already, under the name n2" in said
    assert "gpulayer token create --join --node n2" in said

    done = first.cli("token", "create", "--join", "--advertise", "127.0.0.1", "--node", "n2")
    assert done.returncode == 0, done.stderr
    assert "lets node n2 in again" in done.stderr
    variable, *command = shlex.split(done.stdout)
    assert command[:3] == ["gpulayer", "up", "--join"], "it has a directory and ports of its own"
    (own,) = (each for each in document(first, "token", "list") if each["node"] == "n2")
    assert own["uses_left"] == 1
    assert "for node n2: 1 use left" in first.cli("token", "list").stdout
    second.start(*command[2:], env={"GPULAYER_JOIN_TOKEN": variable.partition("=")[2]})
    wait_for(lambda: nodes(first) == nodes(second) == {"n1", "n2"})


@pytest.mark.full
def test_a_node_of_one_cluster_joins_no_other(first: Daemon, second: Daemon) -> None:
    second.start()
    second.stop()
    token, command = command_for_the_next(first)
    process = second.spawn("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
    assert process.wait(60) == 5
    assert "is that of a node of cluster" in second.log_tail()
    assert "--abandon-state" in second.log_tail()


@pytest.mark.full
def test_ctrl_c_ends_a_host_that_asks_to_be_let_in_without_another_word(first: Daemon, second: Daemon) -> None:
    """Where something was connected to just then, it ended with a page of Python."""
    token, _ = command_for_the_next(first)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        asking = second.spawn("--join", f"127.0.0.1:{silent.getsockname()[1]}", env={"GPULAYER_JOIN_TOKEN": token})
        silent.settimeout(60)
        with silent.accept()[0]:
            asking.send_signal(signal.SIGINT)
            assert asking.wait(60) == 130
    assert "Traceback" not in second.log_tail()


@pytest.mark.full
def test_a_spent_token_ends_the_start_with_its_reason(first: Daemon, second: Daemon, tmp_path: Path) -> None:
    token, command = command_for_the_next(first)
    second.start("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
    third = Daemon(tmp_path / "n3", name="n3")
    try:
        process = third.spawn("--join", command[-1], env={"GPULAYER_JOIN_TOKEN": token})
        assert process.wait(60) == 5
        assert "no uses left" in third.log_tail()
    finally:
        third.end()
