"""Values as people spell them for other tools, and options in every combination."""

import functools
import socket
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from gpulayer.cli import app
from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import FLAGS, request_from_keys
from gpulayer.cli.options import parse_time
from gpulayer.client.connecting import system_daemon
from gpulayer.core.views.resolve import resolve_node
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.units import format_time, parse_cpus, parse_duration, parse_size
from tests.suite import IS_FULL


def test_kubernetes_and_slurm_quantities_are_accepted() -> None:
    assert [parse_size(text) for text in ("16Gi", "512Mi", "1Ti")] == [16 * 1024, 512, 2**20]
    assert parse_cpus("500m") == 500
    durations = {"30min": 1800, "2 hours": 7200, "1h 30m": 5400, "01:30:00": 5400, "2-00:00:01": 2 * 86400 + 1}
    assert {text: parse_duration(text) for text in durations} == durations


def test_an_ambiguous_time_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="ambiguous"):
        parse_duration("01:30")
    with pytest.raises(InvalidRequest):
        parse_time("since", "12:00:00")


def test_a_time_on_another_day_has_its_date() -> None:
    assert format_time(86400 + 60, seen_from_utc=60) == "1970-01-02 00:01 UTC"
    assert format_time(86400 + 60, seen_from_utc=86400 - 60) == "1970-01-02 00:01 UTC"


def test_a_host_name_finds_its_node() -> None:
    names: Any = {"n-a": "gpu1", "n-b": "gpu10", "n-c": "web", "n-d": "web-2", "n-e": "10"}
    assert resolve_node(names, "GPU1.example.org") == "n-a"
    for text in ("gpu.example.org", "10.0.0.5"):
        with pytest.raises(NotFound):
            resolve_node(names, text)
    # Both web.a and web.b derive the name web, and the second to join is numbered.
    with pytest.raises(InvalidRequest):
        resolve_node(names, "web.b")


@pytest.fixture
def no_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GPULAYER_DATA_DIR", str(tmp_path))
    monkeypatch.delenv("GPULAYER_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(app, "make_app", functools.cache(app.make_app))


@pytest.mark.usefixtures("no_daemon")
def test_a_choice_may_be_spelled_with_a_hyphen() -> None:
    assert request_from_keys({"command": ["ls"], "service": True, "restart": "on-failure"}).spec.restart == "on_failure"
    assert app.main(["submit", "--detach", "--service", "--restart", "on-failure", "ls"]) == 3


TEXTS = [
    "",
    "0",
    "1",
    "2",
    "-1",
    "0.5",
    "501",
    "nan",
    "9" * 400,
    "5s",
    "1GiB",
    "/x",
    "a=b",
    "A: b",
    "~x",
    "{}",
    "\udcff",
]


def values_of(key: str) -> st.SearchStrategy[str]:
    option = FLAGS[key].option
    usual = {"seconds": ["5s"], "size": ["1GiB"], "count": ["1", "2"], "gpus": ["1"]}.get(option.kind, TEXTS)
    return st.one_of(*[st.sampled_from(option.choices or usual)] * 3, st.sampled_from(TEXTS))


OPTION = st.sampled_from(sorted(FLAGS)).flatmap(
    lambda key: (
        st.just(f"--{key.replace('_', '-')}")
        if FLAGS[key].type is bool
        else values_of(key).map(lambda value: f"--{key.replace('_', '-')}={value}")
    )
)
MODE = st.sampled_from(["--json", "--detach", "--dry-run", "--wait=1s"])
COMMANDS = [["submit", "--target=remote"], ["submit", "--target=remote", "--service"], ["job", "update", "web"]]
GENERATED = settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.mark.randomized
@pytest.mark.usefixtures("no_daemon")
@settings(GENERATED, max_examples=400 if IS_FULL else 30)
@given(st.sampled_from(COMMANDS), st.lists(OPTION, max_size=4), st.lists(MODE, max_size=1))
@example(COMMANDS[0], ["--on-worker-loss=service"], [])
def test_no_combination_of_options_ends_in_a_traceback(command: list[str], options: list[str], mode: list[str]) -> None:
    # A valid request fails only at connecting.
    assert app.main([*command, *options, *mode, "--", "true"]) in (2, 3, 125)


def test_every_pair_of_job_options_gives_a_request_or_a_usage_error() -> None:
    usual = {"seconds": "5s", "size": "1GiB", "count": 2, "retry": 2, "flag": True, "labels": ["a=b"], "env": ["A=b"]}
    usual |= {"patterns": ["a"], "names": ["a"], "volumes": ["a"], "check": "/health"}
    settings = [
        {key: value}
        for key, flag in FLAGS.items()
        if key == flag.option.cli.replace("-", "_")
        for value in flag.option.choices or [usual.get(flag.option.kind, "1")]
    ]
    kinds = set()
    for place, first in enumerate(settings):
        for second in settings[place:]:
            for is_service in (False, True):
                try:
                    kinds.add(request_from_keys({"command": ["ls"], "service": is_service} | first | second).spec.kind)
                except InvalidRequest as error:
                    assert error.hint  # noqa: PT017
    assert kinds == {"batch", "service"}


TOML_VALUES = [
    '""',
    '"1"',
    '"5s"',
    '"~\\u0000"',
    "1",
    "-1",
    "0.5",
    "nan",
    "inf",
    "9" * 400,
    "true",
    "[]",
    '["a"]',
    "[1]",
]
TOML_VALUES += ["[[]]", "{}", '{a = "b"}', "{a = 1}", "{a = []}", "2026-01-01", "01:30:00"]


@pytest.mark.full
def test_no_value_in_a_job_file_ends_in_a_traceback(tmp_path: Path) -> None:
    file, accepted = tmp_path / "job.toml", 0
    of_check = ("path", "method", "body", "headers", "status", "command", "interval", "timeout", "unready_after")
    for key in (*FLAGS, "command", "service", "port", "labels", "volumes", *(f"check.{each}" for each in of_check)):
        for value in TOML_VALUES:
            has_check = key.startswith(("check.", "check_", "unready", "restart_")) and "path" not in key
            check = "" if not has_check or "command" in key else 'check.path = "/"\n'
            file.write_text(f"{check}{key} = {value}\n")
            try:
                accepted += bool(request_from_keys({"command": ["ls"], "service": True} | with_file(str(file), {})))
            except InvalidRequest as error:
                assert error.hint  # noqa: PT017
    assert accepted > 50


def test_the_system_daemon_is_named_to_a_user_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("GPULAYER_DATA_DIR", "GPULAYER_URL", "XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("os.getuid", lambda: 1000)
    monkeypatch.setattr(system_daemon, "SYSTEM_SOCKET", str(tmp_path / "s"))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(system_daemon.SYSTEM_SOCKET)
        listener.listen()
        for words, code in ((["submit", "true"], 125), (["submit", "--service", "true"], 3), (["job", "list"], 3)):
            assert app.main(words) == code
            said = capsys.readouterr().err
            assert system_daemon.SYSTEM_SOCKET in said
            assert "token create" in said
    assert app.main(["job", "list"]) == 3
    assert system_daemon.SYSTEM_SOCKET not in capsys.readouterr().err, "its socket file is stale"
