"""Test the command line without a daemon: options, commands, job files, help and exit codes."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gpulayer.cli import app as command_line
from gpulayer.cli.argv import (
    SUBMIT_FLAGS,
    command_place,
    is_attached_batch,
    with_command_marked,
    with_globals_last,
)
from gpulayer.cli.commands.node_maintenance import why_left
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.model.errors import InvalidRequest
from tests.configs import clean_environment
from tests.wording import pin

DOCUMENT = Path(__file__).parents[2] / "docs/reference/cli.md"
GPULAYER = (sys.executable, "-m", "gpulayer")


def run(*words: str, env: dict[str, str] | None = None, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    clean = clean_environment()
    return subprocess.run(
        [*GPULAYER, *words], env=clean | (env or {}), cwd=cwd, capture_output=True, text=True, timeout=60, check=False
    )


def test_connection_options_may_precede_the_command() -> None:
    assert with_globals_last(["--url", "U", "--token=T", "job", "list", "--json"]) == [
        "job", "list", "--url", "U", "--token=T", "--json",
    ]  # fmt: skip
    assert with_globals_last(["--data-dir", "D", "status"]) == ["status", "--data-dir", "D"]
    assert with_globals_last(["--url", "U", "node", "list"]) == ["node", "list", "--url", "U"]
    assert with_globals_last(["status", "--url", "U"]) == ["status", "--url", "U"]


@pytest.mark.parametrize(
    ("words", "place"),
    [
        (["submit", "python", "-m", "http.server", "--service"], 1),
        (["submit", "--service", "--gpus", "1", "python", "--gpus", "2"], 4),
        (["submit", "--gpus=1", "ls"], 2),
        (["submit", "--no-port", "--", "ls"], 2),
        (["submit", "--name", "x"], 3),
        (["submit", "--env", "A=1", "--", "--env"], 3),
    ],
)
def test_the_first_positional_argument_begins_the_command(words: list[str], place: int) -> None:
    assert command_place(words) == place
    marked = with_command_marked(words)
    assert "--" in marked[: place + 1] or place == len(words)


@pytest.mark.parametrize(
    ("line", "is_noted"),
    [
        ("submit python3 hello.py --gpus 1", True),
        ("submit --detach python3 hello.py --gpus=1", True),
        ("submit -- python3 hello.py --gpus 1", False),
        ("submit --gpus 1 python3 hello.py --gpus 1", False),
        ("submit --gpus=0 python3 hello.py --gpus 0", False),
        ("submit --exclusive python3 hello.py --gpus 8", False),
        ("submit --file job.toml python3 hello.py --gpus 1", False),
        ("submit python3 hello.py --gpus-per-node 1", False),
    ],
)
def test_gpus_behind_the_command_get_a_note(line: str, is_noted: bool, capsys: pytest.CaptureFixture[str]) -> None:
    # The unknown target ends the command before it submits anything.
    command_line.main(line.replace("submit", "submit --target nowhere").split())
    assert ("note: --gpus follows the command" in capsys.readouterr().err) == is_noted


def test_the_flags_of_submit_are_those_that_its_signature_has() -> None:
    arguments = command_line.make_app()["submit"].assemble_argument_collection()
    flags = {argument.names[0] for argument in arguments if argument.hint is bool}
    assert flags == SUBMIT_FLAGS - {"--help", "-h", "--version"}


def test_help_is_printed_without_importing_what_makes_it_slow() -> None:
    code = (
        "import sys; from gpulayer.cli.app import main; main(['--help']);"
        "print({'cyclopts', 'rich', 'trio', 'http.client', 'starlette'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines()[-1] == "set()"


def test_a_client_command_imports_neither_rich_nor_the_daemon() -> None:
    code = (
        "import sys; from gpulayer.cli.app import main; main(['status', '--data-dir', '/nonexistent']);"
        "print({'rich', 'trio', 'httpx', 'starlette', 'cbor2', 'gpulayer.node', 'gpulayer.api'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines()[-1] == "set()"


@pytest.mark.full
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["sbmit"], 2),
        (["job", "lst"], 2),
        (["submit", "--service", "--replcas", "2", "--", "ls"], 2),
        (["submit", "--detach", "--gpu", "1", "--", "ls"], 2),
        (["status", "--jsn"], 2),
        (["up", "--data-dri", "x"], 2),
        (["submit", "--service", "--restart", "allways", "--", "ls"], 2),
        (["submit", "--service", "--gpus", "1.5", "--", "ls"], 2),
        (["submit", "--service", "--timeout", "90", "--", "ls"], 2),
        (["submit", "--detach", "--max-restarts", "1", "--", "ls"], 2),
        (["submit", "--detach"], 2),
        (["submit", "--detach", "--env", "NOT_SET_HERE", "--", "ls"], 2),
        (["submit", "--detach", "--label", "zone", "--", "ls"], 2),
        (["token", "create", "--role", "root"], 2),
        (["job", "status"], 2),
        (["submit", "--service", "--priority", "high", "--", "ls"], 2),
        (["frobnicate"], 2),
        (["job", "frob"], 2),
        (["logs", "web", "-f"], 2),
        (["--url", "http://127.0.0.1:1", "cancel", "web"], 2),
        (["job", "scale", "web", "more"], 2),
        (["job", "stop", "web"], 2),
        (["ps"], 2),
        (["nodes"], 2),
        (["job", "ssh", "web"], 2),
        (["deploy", "-f", "job.toml"], 2),
        (["job", "update", "web"], 2),
        (["job", "update", "web.0", "--env", "A=1"], 2),
        (["job", "update", "web", "--gpu-model", "A100", "--unset", "gpu-model"], 2),
        (["submit", "--detach", "--max-retries", "3", "--", "ls"], 2),
        (["submit", "--detach", "--cwd", ".", "--", "ls"], 2),
        (["submit", "--detach", "-n", "3", "--", "ls"], 2),
        (["submit", "--detach", "-d", "--image", "box", "--", "ls"], 2),
        (["token", "rm", "t"], 2),
        (["submit", "--detach", "--gres", "gpu:1", "--", "ls"], 2),
        (["submit", "--detach", "--partition", "a", "--", "ls"], 2),
        (["submit", "--detach", "--mem", "4GiB", "--", "ls"], 2),
        (["submit", "--detach", "--workdir", "", "--", "ls"], 2),
        (["submit", "--detach", "--gpus", "1", "--gpu-model", "", "--", "ls"], 2),
        (["submit", "--target", "local", "--token", "T", "--service", "--", "ls"], 2),
        (["job", "update", "web", "--unset", "env-file"], 2),
        (["job", "cancel"], 2),
        (["job", "cancel", "web", "--wait"], 2),
        (["job", "cancel", "web.0"], 2),
        (["job", "wait", "web.0"], 2),
        (["job", "endpoints", "web.0"], 2),
        (["job", "events", "web.0"], 2),
        (["job", "logs", "web", "--previous", "--run", "1"], 2),
        (["submit", "--service", "--timeout", "5parsecs", "--", "ls"], 2),
        (["submit", "--service", "--memory", "5gigs", "--", "ls"], 2),
        (["submit", "--service", "--port", "8080", "--", "ls"], 2),
        (["submit", "--service", "--detach", "--wait", "1s", "--", "ls"], 2),
        (["status", "--url", "http://127.0.0.1:1"], 3),
        (["job", "status", "web", "db"], 2),
        (["job", "logs", "web.x"], 2),
        (["status", "--url", "http://10.1.2.3:7450"], 2),
        (["status", "--url", "ftp://x"], 2),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_a_usage_error_has_a_message_and_a_hint(words: list[str], code: int) -> None:
    done = run(*words, env={"GPULAYER_DATA_DIR": "/nonexistent"})
    assert done.returncode == code, done.stderr
    assert done.stdout == ""
    assert done.stderr.startswith("gpulayer: ")
    assert "\nhint: " in done.stderr
    pin(done.stderr)


@pytest.mark.parametrize("line", ["down", "stop", "shutdown", "node stop n1"])
def test_a_guess_is_told_how_a_daemon_is_stopped(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command_line.main(line.split()) == 2
    assert "SIGTERM" in capsys.readouterr().err


def test_no_daemon_is_exit_3_with_the_command_that_starts_one(tmp_path: Path) -> None:
    done = run("status", "--data-dir", str(tmp_path))
    assert (done.returncode, done.stdout) == (3, "")
    assert f"start it with: gpulayer up --data-dir {tmp_path}" in done.stderr


def test_a_usage_error_of_an_attached_batch_exits_125(tmp_path: Path) -> None:
    """Lower exit codes belong to the job, as in `docker run`."""
    no_daemon = {"GPULAYER_DATA_DIR": str(tmp_path)}
    assert run("submit", "--target", "remote", "--", "true", env=no_daemon).returncode == 125
    assert run("submit", "--gpsu", "1", "--", "true", env=no_daemon).returncode == 125
    assert run("submit", "--priority", "101", "true", env=no_daemon).returncode == 125
    assert run("submit", "--target", "remote", "--service", "--", "true", env=no_daemon).returncode == 3
    assert is_attached_batch(["--url", "U", "submit", "--gpus", "1", "ls", "--service"])
    assert not is_attached_batch(["submit", "--gpus", "1", "--service", "ls"])


def test_a_deleted_current_directory_is_reported(tmp_path: Path) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    words = shlex.join(
        [sys.executable, "-m", "gpulayer", "submit", "--data-dir", str(tmp_path), "--workdir", ".", "true"]
    )
    done = subprocess.run(f"rmdir {gone} && exec {words}", shell=True, cwd=gone, capture_output=True, text=True)
    assert done.returncode == 125
    pin(done.stderr)


def test_a_missing_workdir_is_refused_before_submitting(tmp_path: Path) -> None:
    done = run(
        "submit", "--detach", "--workdir", "nowhere", "true", env={"GPULAYER_DATA_DIR": str(tmp_path)}, cwd=tmp_path
    )
    assert done.returncode == 2
    assert f"{tmp_path}/nowhere does not exist" in done.stderr


@pytest.mark.parametrize(
    "text",
    [
        'command = ["ls"]\nreplica = 2',
        'command = ["ls"]\ngpu-memori = "1GiB"',
        'command = ["ls"]\ntarget = "local"',
        'command = ["ls"]\ndry-run = true',
        'command = "ls"',
        'command = ["ls"]\nworkdir = ""',
        'command = ["ls"]\ngpus = 1\ngpu-model = ""',
        'command = ["ls"]\nreplicas = "2"',
        'command = ["ls"]\nstop-grace = "1s"\nstop_grace = "2s"',
        'command = ["ls"]\n[env]\nA = [1]',
        "command = [",
    ],
)
def test_a_job_file_is_read_strictly(tmp_path: Path, text: str) -> None:
    file = tmp_path / "job.toml"
    file.write_text(text)
    done = run("submit", "--detach", "--file", str(file), env={"GPULAYER_DATA_DIR": str(tmp_path)})
    assert done.returncode == 2
    pin(done.stderr)


def test_job_keys_become_a_request() -> None:
    request = request_from_keys(
        {
            "service": True,
            "command": ["python", "serve.py"],
            "gpus": "0.5",
            "gpu_memory": "24GiB",
            "label": ["zone=a"],
            "env": ["A=1"],
            "timeout": "15m",
            "stop_signal": "SIGINT",
            "retry_max_attempts": 3,
            "no_port": True,
        }
    )
    spec = request.spec
    assert (spec.kind, spec.name, request.is_named) == ("service", "serve", False)
    assert (spec.requirements.gpus_milli, spec.requirements.gpu_memory_mib) == (500, 24 * 1024)
    assert (spec.requirements.labels, spec.env) == ((("zone", "a"),), (("A", "1"),))
    assert (spec.timeout_seconds, spec.stop_signal, spec.retry_max_attempts, spec.port) == (900, "INT", 3, False)


def test_service_options_are_refused_for_a_batch() -> None:
    for key, value in (("restart", "always"), ("max_restarts", 1), ("start_timeout", "5s")):
        with pytest.raises(InvalidRequest, match="is for services"):
            request_from_keys({"command": ["ls"], key: value})
    assert request_from_keys({"command": ["ls"], "restart": "never"}).spec.kind == "batch"


def test_an_env_file_is_read_line_by_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_HERE", "here")
    file = tmp_path / "env"
    file.write_text("# a comment\n\nA=1\nB='two words'\nC=x=y\nFROM_HERE\nD=\n")
    request = request_from_keys({"command": ["ls"], "env_file": [str(file)], "env": ["A=2"]})
    assert dict(request.spec.env) == {"A": "2", "B": "two words", "C": "x=y", "FROM_HERE": "here", "D": ""}


def test_help_and_version_also_work_as_commands() -> None:
    assert run("help").stdout == run("--help").stdout
    assert run("version").stdout == run("--version").stdout
    assert run("help", "submit").stdout == run("submit", "--help").stdout


def test_help_shows_value_names_and_defaults() -> None:
    page = run("submit", "--help", env={"COLUMNS": "100"}).stdout
    for words in ("--gpus N ", "--timeout DURATION ", "--memory SIZE ", "--label K=V ", "Default: 10s"):
        assert words in page
    assert "STR" not in page


def test_the_job_file_in_the_document_is_a_job(tmp_path: Path) -> None:
    (block,) = re.findall(r"^```toml\n(.*?)^```", DOCUMENT.read_text(), re.MULTILINE | re.DOTALL)
    file = tmp_path / "job.toml"
    file.write_text(block)
    # The file is accepted, so the command fails only at connecting.
    words = ("submit", "--target", "remote", "--file", str(file))
    assert run(*words, env={"GPULAYER_DATA_DIR": str(tmp_path)}).returncode == 3


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.full
def test_completion_knows_the_commands(shell: str) -> None:
    done = run("completion", shell)
    assert done.returncode == 0
    for word in ("submit", "endpoints", "replicas"):
        assert word in done.stdout


def test_the_one_argument_of_completion_is_named() -> None:
    assert run("completion", "--help").stdout.startswith("Usage: gpulayer completion [OPTIONS] [SHELL]\n")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            '[devices]\nexclude = "GPU-x"',
            ("devices.exclude = 'GPU-x' is not a list", 'write exclude = ["…"] below [devices]'),
        ),
        ('accelerators = "A100"', ("accelerators = 'A100' is not a list", "write each as [[accelerators]]")),
        ("name = 5", ("name = 5 is not text", 'write it in quotes: name = "…"')),
        ('api_port = "80"', ("api_port = '80' is not a whole number", "write it without quotes: api_port = 80")),
    ],
)
def test_an_invalid_configuration_value_gets_a_hint(tmp_path: Path, text: str, words: tuple[str, str]) -> None:
    config = tmp_path / "gpulayer.toml"
    config.write_text(text)
    done = run("up", "--config", str(config), "--data-dir", str(tmp_path / "data"))
    assert done.returncode == 2
    for expected in words:
        assert expected in done.stderr


def left(name: str, kind: str, *, stopping: bool = False, waits: str = "", text: str = "") -> dict[str, object]:
    waits_for = {"code": waits, "text": text, "hint": ""} if waits else None
    return {"name": name, "replica": 0, "kind": kind, "stopping": stopping, "waits_for": waits_for}


def test_a_drain_describes_each_remaining_replica() -> None:
    there = [
        left("a", "service", waits="queued", text="is about to be placed on n3"),
        left("b", "service", waits="no_capacity", text="1 node: 0 of 1 GPU free on n1"),
        left("c", "batch"),
        left("d", "batch", stopping=True),
    ]
    pin("\n".join(why_left({"left": there, "stops_at_utc": None})))
    pin(*why_left({"left": [left("c", "batch")], "stops_at_utc": 7200.0}))
