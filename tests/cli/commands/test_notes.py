"""Test, on one daemon, what commands point out to their user, and that other users' text cannot control a terminal."""

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gpulayer.cli.app import main
from tests.integration.daemon import Daemon
from tests.integration.local_cluster import SLEEP
from tests.own_ports import free_port

Run = Callable[..., tuple[str, str]]
HOSTILE = "é\x7f\x9b2J\u202egpj\u2066\u2028\u2029\x85\U000e0001"
GPU = """
[[accelerators]]
kind = "cuda"
model = "Declared"
uuid = "GPU-8f2a6c1e-0000-4000-8000-000000000001"
memory = "80GiB"
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    started = Daemon(tmp_path_factory.mktemp("notes"), config=GPU)
    try:
        yield started.start()
    finally:
        started.end()


@pytest.fixture
def run(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command in this process, which saves its start-up, and return its stdout and stderr."""

    def run(*arguments: str, code: int = 0) -> tuple[str, str]:
        assert main(["--data-dir", str(daemon.data_dir), *arguments]) == code, capsys.readouterr()
        out, err = capsys.readouterr()
        return out, err

    return run


def test_text_from_users_is_escaped_in_every_output(daemon: Daemon, run: Run) -> None:
    program = f"missing{HOSTILE}\nforged line\x1b[2J"
    client = daemon.client()
    client.job(daemon.batch([program], name="hostile", env={"A": HOSTILE})).wait(60)
    client.job(daemon.batch([sys.executable, "-c", f"print({HOSTILE!a}); exit(1)"], name="printer")).wait(60)
    outputs = list(run("job", "wait", "hostile", code=1))
    for command in (
        *(f"job {name} hostile" for name in ("status", "events", "explain", "history", "logs")),
        *("job status printer", "job list --all", "events", "status", "top"),
    ):
        outputs += [*run(*command.split()), *run(*command.split(), "--json")]
    for output in outputs:
        assert output.replace("\n", "").isprintable(), output
        assert not re.search("^forged", output, re.MULTILINE), output
    printed, _ = run("job", "status", "hostile", "--json")
    assert json.loads(printed)["command"] == [program]
    assert "é" in printed


def test_an_error_cannot_forge_a_line(run: Run) -> None:
    _, err = run("job", "status", "x", "--nope\nforged", code=2)
    assert [line.split(":")[0] for line in err.splitlines()] == ["gpulayer", "hint"]


def test_an_update_names_the_values_that_it_removes(daemon: Daemon, run: Run) -> None:
    check = {"path": "/", "headers": ["Authorization: hidden", "X-Kept: 1"]}
    daemon.submit(SLEEP, name="api", model=["base", "lora"], gpu_model=["*A100*"], gpus=2, check=check)

    def removals(*arguments: str) -> list[str]:
        return [line for line in run("job", *arguments, "--detach")[1].splitlines() if "removes" in line]

    (line,) = removals("update", "api", "--model", "extra", "--json")
    assert "--model base, --model lora" in line
    assert not removals("update", "api", "--model", "extra", "--model", "more")
    (line,) = removals("update", "api", "--gpu-model", "*H100*", "--check-header", "X-Kept: 2")
    assert all(part in line for part in ("--gpu-model '*A100*'", "--check-header Authorization"))
    assert not any(part in line for part in ("hidden", "X-Kept"))
    assert "--model extra" in removals("rollback", "api", "--to", "1")[0]
    daemon.cancel("api")


def test_a_quota_for_an_unknown_owner_gets_a_note(run: Run) -> None:
    run("token", "create", "--role", "user", "--user", "alice")
    assert "note:" not in run("quota", "set", "alice", "--max-gpus", "2")[1]
    assert "note:" not in run("quota", "set", json.loads(run("whoami", "--json")[0])["name"], "--max-gpus", "9")[1]
    assert re.search("^note: .*alcie.*did you mean alice", run("quota", "set", "alcie", "--max-gpus", "2")[1], re.M)


def test_a_new_user_gets_the_command_that_connects_them(daemon: Daemon, run: Run) -> None:
    token, err = run("token", "create", "--role", "user", "--user", "bob")
    assert token.strip() not in err
    settings = shlex.split(err.partition(": export ")[2].replace("<token>", token))
    done = daemon.cli("whoami", "--json", env={"GPULAYER_DATA_DIR": ""} | dict(each.split("=", 1) for each in settings))
    assert done.returncode == 0, (err, done.stderr)
    assert json.loads(done.stdout)["name"] == "bob"


@pytest.mark.full
def test_a_new_user_of_a_remote_cluster_gets_the_login_command(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path / "node", api_port=free_port())
    try:
        daemon.start("--bind", "0.0.0.0")
        url = f"https://127.0.0.1:{daemon.api_port}"
        local = daemon.cli("token", "create", "--role", "admin", "--user", "root")
        assert re.search(rf"gpulayer login https://\S+:{daemon.api_port} --fingerprint sha256:", local.stderr)
        (tmp_path / "ca.pem").write_bytes(daemon.request("GET", "/v1/ca")[1])
        admin = {"GPULAYER_CA_FILE": str(tmp_path / "ca.pem"), "GPULAYER_TOKEN": local.stdout}
        made = daemon.cli("token", "create", "--role", "user", "--user", "bob", "--url", url, env=admin)
        laptop = {"XDG_CONFIG_HOME": str(tmp_path / "config")}
        login = shlex.split(made.stderr.rpartition(": gpulayer ")[2])
        assert daemon.cli(*login, env=laptop | {"GPULAYER_TOKEN": made.stdout}).returncode == 0
        assert daemon.cli("whoami", "--url", url, env=laptop).stdout.startswith("bob")
    finally:
        daemon.end()


@pytest.mark.parametrize(
    ("content", "has_note"),
    [
        ("HF_TOKEN=hf_abc\n", True),
        ("export HF_TOKEN = 'hf_abc'\n", True),
        ("# mine\nHF_TOKEN=hf_abc\n", True),
        ("hf_abc\n", False),
        ("aGZfYWJjZA==\n", False),
    ],
)
def test_a_secret_that_looks_like_an_env_file_gets_a_note(
    daemon: Daemon, run: Run, content: str, has_note: bool
) -> None:
    (daemon.home / "value").write_text(content)
    _, err = run("secret", "set", "hf", "--file", str(daemon.home / "value"))
    assert ("env file" in err) == has_note
    assert "hf_abc" not in err


def test_a_batch_that_rejects_its_gpu_uuid_gets_the_hint(daemon: Daemon) -> None:
    def stderr_of(source: str) -> str:
        return daemon.cli("submit", "--gpus", "1", "--", sys.executable, "-c", source).stderr

    assert "--gpu-ids index" in stderr_of("import os; int(os.environ['CUDA_VISIBLE_DEVICES'])")
    assert "hint:" not in stderr_of("exit(1)")


def test_the_reason_of_a_failing_check_ends_with_its_output(daemon: Daemon) -> None:
    job = daemon.submit(SLEEP, port=False, check={"command": "echo loading; exit 1"})
    replica = daemon.wait_replica(job, lambda each: each["reason"] and each["reason"]["text"].endswith(": loading"))
    daemon.cancel(job)
    assert replica["reason"]["code"] == "check_pending"


def test_a_list_that_is_given_as_one_value_gets_a_note(run: Run) -> None:
    _, err = run("submit", "--dry-run", "--service", "--model", "a, b", "--label", "x=1,y=2", "--", "true", code=1)
    assert "repeat --model" in err
    assert "repeat --label" in err


def test_the_logs_of_a_job_that_has_not_started_say_so(run: Run) -> None:
    run("submit", "--detach", "--name", "unstarted", "--gpus", "64", "--", "true")
    out, err = run("job", "logs", "unstarted")
    assert (out, "unstarted has not started" in err) == ("", True)
    run("job", "cancel", "unstarted", "--wait", "30s")
    assert "unstarted has ended without starting" in run("job", "logs", "unstarted", "--follow")[1]


def test_a_redirected_join_token_says_where_the_command_is(run: Run) -> None:
    out, err = run("token", "create", "--join", "--advertise", "127.0.0.1")
    assert "gpulayer up" in out
    assert "with the command on standard output" in err
