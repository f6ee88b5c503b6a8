"""Test the notes and hints for common mistakes."""

import os
import re
import venv
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import gpulayer
from tests.integration.daemon import Daemon, get, wait_for
from tests.own_ports import free_port
from tests.wording import pin

TWO_GPUS = """
[[accelerators]]
kind = "cuda"
model = "NVIDIA A100-SXM4-40GB"
memory = "40GiB"
count = 2
"""
SERVICE = ("--service", "--max-restarts", "0")


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    running = Daemon(tmp_path_factory.mktemp("traps"), config=TWO_GPUS).start()
    try:
        yield running
    finally:
        running.end()


def submit(daemon: Daemon, *words: str, **more: Any) -> str:
    """Return the stdout and stderr of `submit` as one line."""
    done = daemon.cli("submit", *words, **more)
    return " ".join((done.stdout + done.stderr).split())


def notes(daemon: Daemon, *words: str, **more: Any) -> list[str]:
    """Return the preflight notes that `submit` prints."""
    return [line for line in daemon.cli("submit", *words, **more).stderr.splitlines() if line.startswith("note: ")]


def pinned_note(daemon: Daemon, *words: str, **more: Any) -> str:
    """Pin and return the only preflight note that `submit` prints."""
    (note,) = notes(daemon, *words, **more)
    pin(note)
    return note


def submit_until(daemon: Daemon, pattern: str, name: str, *command: str) -> str:
    """Submit a service that never gets ready, with longer waits until the output matches `pattern`."""
    for seconds in (5, 15, 60):
        output = submit(daemon, "--service", "--wait", f"{seconds}s", "--name", name, *command)
        if re.search(pattern, output):
            return output
        cancel(daemon, name)
    raise AssertionError(f"no match for {pattern} in: {output}")


def cancel(daemon: Daemon, *names: str) -> None:
    daemon.cli("job", "cancel", *names, "--wait", "60s")


# --- command syntax -------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_conda_activate_is_explained_at_submit_and_at_the_end(daemon: Daemon) -> None:
    pinned_note(daemon, *SERVICE, "--name", "conda", "--", "sh", "-c", "conda activate x && python serve.py")
    reason = daemon.job("conda")["replicas"][0]["reason"]
    assert reason["code"] == "exit_nonzero"
    assert "`conda run --no-capture-output -n NAME …`" in reason["hint"]
    assert "`gpulayer job logs conda --previous`" in reason["hint"]
    pin(reason["hint"])


def test_buffered_conda_run_gets_a_note(daemon: Daemon) -> None:
    assert "--no-capture-output" in pinned_note(daemon, "--", "conda", "run", "-n", "x", "true")


def test_a_bash_builtin_in_sh_is_explained(daemon: Daemon) -> None:
    job = daemon.submit(["dash", "-c", "source venv/bin/activate && python serve.py"], max_restarts=0)
    reason = daemon.wait_ended(job)["replicas"][0]["reason"]
    assert "bash -c" in reason["hint"]
    pin(reason["hint"].replace(job, "JOB"))


def test_a_command_that_starts_with_a_variable_is_refused(daemon: Daemon) -> None:
    done = daemon.cli("submit", "--detach", "--", "HF_TOKEN=hf_abc123", "python3")
    assert (done.returncode, "hf_abc123" in done.stderr) == (2, False)
    pin(done.stderr)


def test_a_command_that_is_not_a_program_gets_a_note_and_a_reason(daemon: Daemon) -> None:
    for command in (["python3 serve.py"], ["export", "A=1"], ["cd", "/srv"]):
        done = daemon.cli("submit", "--", *command)
        assert done.returncode == 125
        assert done.stderr.startswith("note: ")
        pin("\n".join(line for line in done.stderr.splitlines() if line.startswith(("note: ", "gpulayer: job "))))


@pytest.mark.full
def test_shell_syntax_without_a_shell_is_explained(daemon: Daemon) -> None:
    output = submit(daemon, *SERVICE, "--name", "literal", "--", "python3", "-m", "http.server", "$PORT")
    assert output.startswith("note: ")
    assert output.count("sh -c 'exec python3 -m http.server $PORT'") == 1  # not in the hint, which others read
    assert "&&" in pinned_note(daemon, "--", "true", "a", "&&", "true", "b")
    assert "--model=~/x" in pinned_note(daemon, "--", "true", "--model=~/x")


@pytest.mark.full
def test_a_port_expanded_by_the_submitting_shell_gets_a_note(daemon: Daemon) -> None:
    for command in (["true", "--port"], ["true", "--port=", "--x"], ["sh", "-c", "true --port  --host x"]):
        assert "$PORT" in pinned_note(daemon, *SERVICE, "--wait", "2s", "--", *command)


@pytest.mark.full
def test_a_fixed_port_gets_a_hint_to_use_the_variable(daemon: Daemon) -> None:
    port = free_port()
    command = ["python3", "-m", "http.server", "--bind", "127.0.0.1", str(port)]
    output = submit_until(daemon, rf"listens on 127\.0\.0\.1:{port}, but not on \$PORT", "fixed", "--", *command)
    assert re.search(rf"hint: [^;]*`{port}`; [^;]*`\$PORT`", output), output
    cancel(daemon, "fixed")


def test_sudo_is_pointed_out(daemon: Daemon) -> None:
    assert "sudo" in pinned_note(daemon, "--", "sudo", "true")


def test_overriding_cuda_visible_devices_gets_a_note(daemon: Daemon) -> None:
    note = pinned_note(daemon, "--", "sh", "-c", "CUDA_VISIBLE_DEVICES=0 true")
    assert "CUDA_VISIBLE_DEVICES=0" in note
    assert notes(daemon, "--gpus", "1", "--env", "CUDA_VISIBLE_DEVICES=0", "--", "true") == [note]


@pytest.mark.full
def test_ssh_gets_a_note(daemon: Daemon) -> None:
    assert "ssh" in pinned_note(daemon, *SERVICE, "--", "ssh", "-o", "BatchMode=yes", "-p", "1", "127.0.0.1", "true")


# --- background processes -------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_service_that_detaches_is_explained_at_submit_and_at_exit(daemon: Daemon) -> None:
    # The last `true` may still be running when the shell exits.
    left = r"left (1 process|2 processes) in the background"
    script = "sleep 300 & true; true &"
    output = submit_until(
        daemon, rf"exited with code 0 after .* and {left}", "leaves", "--no-port", "--", "sh", "-c", script
    )
    assert re.search(r"note: [^;]*& [^;]*`true`.* hint: [^;]*& [^;]*`true`", output), output
    replica = daemon.replica("leaves")
    assert replica["warning"]["code"] == "left_background_processes"
    cancel(daemon, "leaves")
    output = submit(daemon, *SERVICE, "--", "setsid", "sleep", "300")
    assert re.findall(r"(note|hint): `setsid`", output) == ["note", "hint"]


def test_a_batch_that_leaves_a_process_behind_names_it(daemon: Daemon) -> None:
    done = daemon.wait_ended(daemon.batch(["sh", "-c", "sleep 300 & sleep 1"]))
    reason = done["replicas"][0]["reason"]
    assert (done["state"], reason["code"]) == ("succeeded", "left_background_processes")
    pin(reason["text"], numbers=False)
    assert "`sleep`" in reason["hint"]
    pin(reason["hint"])


@pytest.mark.full
def test_a_program_that_dies_behind_a_shell_is_noticed(daemon: Daemon) -> None:
    hidden = "sleep 0.2 & exec 3<&0; while true; do sleep 100; done"
    noticed = r"replica 0: nothing listens on \S+; [^:]*: sh and sleep"
    output = submit_until(daemon, noticed, "hidden", "--", "sh", "-c", hidden)
    reason = daemon.replica("hidden")["reason"]
    assert reason["code"] == "only_shell_left"
    assert f"hint: {reason['hint']}" in output
    pin(reason["hint"])
    cancel(daemon, "hidden")
    words = ("--service", "--wait", "1s", "--name", "told", "--", "sh", "-c", "sleep 3 & sleep infinity")
    assert "`sleep infinity`" in pinned_note(daemon, *words)
    cancel(daemon, "told")


def test_a_program_that_had_listened_and_died_behind_a_shell_is_named(daemon: Daemon) -> None:
    script = "python3 -m http.server --bind $HOST $PORT & echo $! > pid; tail -f /dev/null"
    assert daemon.cli("submit", "--service", "--name", "once", "--", "sh", "-c", script).returncode == 0
    sandbox = Path(daemon.replica("once")["sandbox"])
    pid = int((sandbox / "work" / "pid").read_text())
    os.kill(pid, 9)
    replica = daemon.wait_replica("once", lambda replica: (replica["reason"] or {}).get("code") == "only_shell_left")
    assert replica["state"] == "unready"
    assert re.search(rf"pid {pid} \(python\S*\).*: sh and tail", replica["reason"]["text"])
    cancel(daemon, "once")


@pytest.mark.full
def test_a_sleeping_shell_is_not_mistaken_for_a_dead_program(daemon: Daemon) -> None:
    script = "sleep 3; exec python3 -m http.server --bind $HOST $PORT"
    done = daemon.cli("submit", "--service", "--name", "later", "--", "sh", "-c", script)
    assert done.returncode == 0
    assert "note:" not in done.stderr
    assert not re.search(r"^replica 0: nothing listens", done.stderr, re.MULTILINE)
    assert "Directory listing" in get(done.stdout.splitlines()[1])
    cancel(daemon, "later")


def test_a_wait_that_hides_how_its_programs_ended_is_explained(daemon: Daemon) -> None:
    output = submit(
        daemon, *SERVICE, "--no-port", "--name", "waits", "--restart", "on_failure", "--", "sh", "-c", "false & wait"
    )
    assert "note:" not in output
    reason = daemon.wait_ended("waits")["replicas"][0]["reason"]
    assert reason["code"] == "exit_zero"
    assert "`wait`" in reason["hint"]
    pin(reason["hint"])


@pytest.mark.full
def test_programs_that_detach_get_a_note(daemon: Daemon, tmp_path: Path) -> None:
    """The stand-in daemonizes, as nginx does by default."""
    nginx = tmp_path / "nginx"
    nginx.write_text("#!/bin/sh\nsleep 300 &\n")
    nginx.chmod(0o755)
    output = submit(daemon, *SERVICE, "--", str(nginx))
    assert output.count("nginx -g 'daemon off;'") == 2
    for command in ("docker run -d x", "systemctl start x", "tmux new -d x"):
        assert command.removesuffix(" x") in pinned_note(daemon, *SERVICE, "--dry-run", "--", *command.split())


# --- files and environment ------------------------------------------------------------------------------------------


@pytest.mark.full
def test_files_of_this_directory_are_pointed_out_however_they_are_named(daemon: Daemon) -> None:
    here = daemon.home
    (here / "pkg").mkdir()
    for path in ("app.py", "run.sh", "conf.yaml", "pkg/__main__.py"):
        (here / path).write_text("")
    for command, path in (
        ("python3 app.py conf.yaml", "conf.yaml"),
        ("python3 -m pkg", "pkg/__main__.py"),
        ("python3 -m app", "app.py"),
        ("uvicorn app:app", "app.py"),
        ("true --config conf.yaml", "conf.yaml"),
        ("true --config=conf.yaml", "conf.yaml"),
    ):
        (note,) = notes(daemon, "--dry-run", "--", *command.split())
        assert note.startswith(f"note: {path} ")
        assert "--workdir ." in note
    for shipped in ("python3 app.py", "./run.sh", "bash run.sh"):
        assert "note:" not in submit(daemon, "--dry-run", "--", *shipped.split())
    assert "app.py" in pinned_note(daemon, "--dry-run", "--", "sh", "-c", "exec python3 app.py --port 1")
    elsewhere = here / "elsewhere"
    elsewhere.mkdir()
    assert str(elsewhere) in pinned_note(daemon, "--dry-run", "--workdir", "elsewhere", "--", "python3", "app.py")
    assert "note:" not in submit(daemon, "--dry-run", "--workdir", ".", "--", "python3", "app.py")
    assert "note:" not in submit(daemon, "--dry-run", "--", "sh", "-c", "cd /srv && python3 app.py")


@pytest.mark.full
def test_a_program_of_an_activated_environment_is_pointed_out(daemon: Daemon, tmp_path: Path) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    tool = tmp_path / "venv" / "bin" / "serve-it"
    tool.write_text("#!/bin/sh\n")
    tool.chmod(0o755)
    activated = {"PATH": f"{tmp_path}/venv/bin:{daemon.env['PATH']}"}
    python = tmp_path / "venv" / "bin" / "python3"
    for command in (["python3", "-V"], ["sh", "-c", "exec python3 -V"], ["env", "A=1", "python3", "-V"]):
        (note,) = notes(daemon, "--", *command, env=activated)
        assert re.fullmatch(
            rf"note: python3 is {python} .* /\S+/python3; .*{python}.*--env PATH; .*gpulayer run.*", note
        )
    assert str(tool) in pinned_note(daemon, "--", "serve-it", env=activated)
    assert "note:" not in submit(daemon, "--env", "PATH", "--", "python3", "-V", env=activated)
    assert "note:" not in submit(daemon, "--", str(python), "-V", env=activated)
    assert "note:" not in submit(
        daemon, "--", "bash", "-c", f". {tmp_path}/venv/bin/activate && python3 -V", env=activated
    )
    assert "note:" not in submit(daemon, "--", "python3", "-V")


def test_a_script_that_cannot_be_executed_says_what_is_wrong_with_it(daemon: Daemon, tmp_path: Path) -> None:
    for name, content, mode, words in (
        ("windows.sh", b"#!/bin/sh\r\ntrue\r\n", 0o755, "Windows"),
        ("plain.sh", b"#!/bin/sh\ntrue\n", 0o644, "chmod +x"),
        ("bare.py", b"print()\n", 0o755, "#!"),
    ):
        script = tmp_path / name
        script.write_bytes(content)
        script.chmod(mode)
        reason = daemon.wait_ended(daemon.batch([str(script)]))["replicas"][0]["reason"]
        assert reason["code"] == "bad_command"
        assert words in reason["text"]
        pin(reason["text"])
    script = tmp_path / "windows.py"
    script.write_bytes(b"#!/usr/bin/env python3\r\nprint()\r\n")
    script.chmod(0o755)
    reason = daemon.wait_ended(daemon.batch([str(script)]))["replicas"][0]["reason"]
    assert reason["code"] == "exit_nonzero"
    assert "Windows" in reason["hint"]


def test_python_output_is_unbuffered(daemon: Daemon) -> None:
    program = "import os, time; print('loading', os.environ.get('PYTHONUNBUFFERED')); time.sleep(300)"
    job = daemon.submit(["python3", "-c", program], port=False)
    wait_for(lambda: daemon.output(job) == ["loading 1"], what=lambda: daemon.output(job))
    daemon.cancel(job)
    job = daemon.batch(["python3", "-c", program.replace("300", "0")], env={"PYTHONUNBUFFERED": ""})
    daemon.wait_ended(job)
    assert daemon.output(job) == ["loading "]


# --- requirements ---------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_an_unknown_gpu_model_gets_a_suggestion(daemon: Daemon) -> None:
    words = ("--gpus", "1", "--gpu-model", "A100*", "--", "true")
    meant = "did you mean --gpu-model 'NVIDIA A100-SXM4-40GB'?"
    for mode in (["--detach"], ["--dry-run"], ["--wait", "1s"], ["--detach", "--json"], ["--dry-run", "--json"]):
        output = submit(daemon, *mode, *words)
        assert "GPUs on n1 are 2 x NVIDIA A100-SXM4-40GB, A100* needed" in output
        assert meant in output.replace("\\\\", "")
    with warnings.catch_warnings(record=True) as collected:
        warnings.simplefilter("always")
        daemon.client().submit(gpulayer.batch(["true"], gpus=1, gpu_model="A100*", name="meant"))
    (warning,) = collected
    pin(warning.message)
    assert meant in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.full
def test_a_request_larger_than_any_node_gets_a_warning(daemon: Daemon) -> None:
    for words, numbers in (
        (["--gpus", "4"], r"\b2 .* n1, 4 needed"),
        (["--gpus", "1", "--gpu-memory", "80GiB"], r"n1 has 40GiB"),
        (["--gpus", "0.5", "--gpu-memory", "30GiB"], r"n1 has 20GiB"),
    ):
        done = daemon.cli("submit", "--detach", *words, "--", "true", *words)  # unlike any queued command
        assert re.match(rf"warning: .*{numbers}", done.stderr), done.stderr
        pin(done.stderr)
        output = submit(daemon, "--dry-run", *words, "--", "true")
        assert re.search(numbers, output)
        assert "job explain" not in output  # there is no job to explain


@pytest.mark.full
def test_invalid_gpu_amounts_are_refused(daemon: Daemon) -> None:
    for words in (["1.5"], ["0.0"], ["0.0001"], ["-1"], ["nan"], ["0", "--gpu-model", "*"]):
        done = daemon.cli("submit", "--detach", "--gpus", *words, "--", "true")
        assert (done.returncode, done.stdout) == (2, "")
        pin(done.stderr)
        assert "\nhint: " in done.stderr


def test_work_that_a_preemption_would_lose_gets_a_note(daemon: Daemon) -> None:
    words = ("--dry-run", "--preemptible", "--priority", "0")
    assert "--checkpoint DIR" in "".join(notes(daemon, *words, "--", "true"))
    assert not notes(daemon, *words, "--checkpoint", "ck", "--", "true")


def test_a_script_that_the_bundle_leaves_out_gets_a_note(daemon: Daemon, tmp_path: Path) -> None:
    (tmp_path / ".gpulayerignore").write_text("run.sh\n")
    (tmp_path / "run.sh").write_text("true\n")
    found = notes(daemon, "--dry-run", "--bundle", str(tmp_path), "--", "sh", "run.sh")
    assert "run.sh is not shipped" in "".join(found)
