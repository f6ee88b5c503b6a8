"""Test `submit --target local`, which runs without a daemon and must clean up whichever process is killed."""

import json
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest

from gpulayer.cli.connection import Connection
from gpulayer.client.sync import connect
from gpulayer.runtime.accelerators.device_locks import DeviceLocks, who_holds
from tests.configs import clean_environment, undisturbed
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import (
    GPULAYER,
    Daemon,
    describe,
    end_process,
    environment,
    get,
    interrupted,
    is_alive,
    living,
    opens_below,
    read,
    refuses,
    wait_for,
)
from tests.wording import pin

SERVE = ("sh", "-c", "exec python3 -u -m http.server --bind $HOST $PORT")
# Ignores SIGTERM.
STUBBORN = ("sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.1; done")
NAMED_GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "A10"\nmemory = "24GiB"\nuuid = "GPU-a"\n'
UNNAMED_GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "A10"\nmemory = "24GiB"\n'


class Host:
    """A user's home directory without a daemon, and the commands started in it."""

    def __init__(self, home: Path, config: str = "") -> None:
        self.home = home
        self.data_dir = home / "data"
        self.config_path = home / "gpulayer.toml"
        self.config_path.write_text(undisturbed(config))
        self.env = clean_environment() | {
            "HOME": str(home),
            "GPULAYER_DATA_DIR": str(self.data_dir),
            "GPULAYER_CONFIG": str(self.config_path),
        }
        self.started: list[subprocess.Popen[str]] = []

    def submit(
        self, *words: str, env: Mapping[str, str] | None = None, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        command = self.start(*words, env=env)
        try:
            stdout, stderr = command.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            command.kill()
            raise
        return subprocess.CompletedProcess(command.args, command.returncode, stdout, stderr)

    def start(
        self, *words: str, command: str = "submit", env: Mapping[str, str] | None = None
    ) -> subprocess.Popen[str]:
        """Start a command in its own process group, as a shell would."""
        started = subprocess.Popen(
            [*GPULAYER, command, *words],
            env=self.env | dict(env or {}),
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        self.started.append(started)
        return started

    def node(self) -> int:
        """Return the pid of the private node."""
        wanted = b"\0gpulayer.optional.local.node\0"

        def found() -> list[int]:
            return [pid for pid in self.processes() if wanted in read(f"/proc/{pid}/cmdline") + b"\0"]

        return wait_for(found)[0]

    def runs(self) -> list[int]:
        """Return the live processes in this host's sandboxes."""
        wanted = f"GPULAYER_SANDBOX={self.data_dir}/local/".encode()
        return [pid for pid in living() if any(value.startswith(wanted) for value in environment(pid))]

    def shims(self) -> list[int]:
        return [pid for pid in living() if opens_below(pid, f"{self.data_dir}/local/") and _is_shim(pid)]

    def processes(self) -> list[int]:
        """Return all processes that the commands started, without the commands themselves."""
        mine = {os.getpid(), *(command.pid for command in self.started)}
        mark = f"GPULAYER_CONFIG={self.config_path}".encode()
        found = {pid for pid in living() if mark in environment(pid)}
        return sorted({*found, *self.runs(), *self.shims()} - mine)

    def directories(self) -> list[Path]:
        found = self.data_dir / "local"
        return sorted(found.iterdir()) if found.exists() else []

    def cgroups(self) -> list[Path]:
        """Return the cgroups of all attempts, and of their node."""
        named = [
            json.loads(path.read_text())["cgroup"] for path in self.data_dir.glob("local/*/sandboxes/*/attempt.json")
        ]
        return [each for name in named if name for each in (Path(name), Path(name).parent)]

    def wait_for_run(self) -> int:
        return wait_for(self.runs)[0]

    def wait_for_nothing(self, seconds: float = 30) -> None:
        wait_for(lambda: not self.processes(), seconds, lambda: describe(self.processes()))

    def is_clean(self) -> bool:
        self.wait_for_nothing()
        assert not self.directories()
        return True


def _is_shim(pid: int) -> bool:
    return read(f"/proc/{pid}/comm") == b"gpulayer-shim\n"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    yield from _cleaned_up(Host(tmp_path))


@pytest.fixture
def host_with_gpu(tmp_path: Path) -> Iterator[Host]:
    yield from _cleaned_up(Host(tmp_path, NAMED_GPU))


def _cleaned_up(host: Host) -> Iterator[Host]:
    """Yield the host, then kill leftover processes and fail if there were any."""
    yield host
    left = [*(command.pid for command in host.started if command.poll() is None), *host.processes()]
    for pid in left:
        end_process(pid)
    for command in host.started:
        command.communicate(timeout=60)
    assert not left


def lines_until(command: subprocess.Popen[str], text: str) -> list[str]:
    """Return the command's stderr lines up to the first that contains `text`. Kills the command after 60 s."""
    assert command.stderr is not None
    lines = []
    deadline = threading.Timer(60, command.kill)
    deadline.start()
    try:
        for line in command.stderr:
            lines.append(line.rstrip("\n"))
            if text in line:
                return lines
    finally:
        deadline.cancel()
    raise AssertionError(f"stderr ended without {text!r}: {lines}")


def pin_error(stderr: str) -> None:
    """Pin the final error and its hint, without this host's name."""
    pin(re.sub(r" on [^ ,]+", " on <node>", "\n".join(stderr.splitlines()[-2:])))


def interrupt(command: subprocess.Popen[str], number: int = signal.SIGINT) -> None:
    """Signal the command's process group, as a terminal does."""
    os.killpg(command.pid, number)


# --- a batch ------------------------------------------------------------------------------------------------------


def test_a_batch_passes_output_and_exit_code_on(host: Host) -> None:
    done = host.submit("--target", "local", "--", "sh", "-c", "echo out; echo err >&2; exit 3")
    assert (done.returncode, done.stdout) == (3, "out\n")
    output, ended = done.stderr.splitlines()
    assert output == "err"
    pin(ended, numbers=False)
    assert "exit code 3 " in ended
    assert host.is_clean()
    assert host.submit("--target", "local", "--", "sh", "-c", "kill -TERM $$").returncode == 128 + 15
    done = host.submit("--target", "local", "--", "true")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert host.is_clean()


def test_a_batch_that_cannot_start_exits_125(host: Host) -> None:
    done = host.submit("--target", "local", "--", "no-such-program")
    assert (done.returncode, done.stdout) == (125, "")
    assert "no-such-program" in done.stderr
    assert host.submit("--target", "local", "--workdir", "nowhere", "--", "true").returncode == 125
    assert host.is_clean()


@pytest.mark.full
def test_replicas_share_the_machine_and_their_lines_are_prefixed(host: Host) -> None:
    done = host.submit(
        *("--target", "local", "--replicas", "2", "--spread", "any"), *("--", "sh", "-c", "echo I am $GPULAYER_REPLICA")
    )
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == ["[0] I am 0", "[1] I am 1"]
    assert host.is_clean()


@pytest.mark.full
def test_a_wildcard_bind_address_does_not_prevent_a_local_run(host: Host) -> None:
    """The private node reads the daemon's configuration, but cannot advertise 0.0.0.0."""
    done = host.submit("--target", "local", "--", "echo", "out", env={"GPULAYER_BIND": "0.0.0.0"})
    assert (done.returncode, done.stdout) == (0, "out\n"), done.stderr


def test_a_local_run_is_as_isolated_as_one_on_a_daemon(host: Host) -> None:
    """It has an empty stdin, and inherits neither descriptors nor arbitrary variables."""
    script = "cat; ls /proc/self/fd | wc -l; echo $GPULAYER_NODE $GPULAYER_REPLICA; echo ${SECRET:-none}; pwd"
    done = host.submit("--target", "local", "--", "sh", "-c", script, env={"SECRET": "s"})
    assert done.returncode == 0, done.stderr
    descriptors, node, secret, directory = done.stdout.splitlines()
    assert int(descriptors) == 4  # including the one that ls opens
    assert node.endswith(" 0")
    assert secret == "none"
    assert directory.startswith(f"{host.data_dir}/local/")


@pytest.mark.full
def test_a_data_directory_may_be_named_by_any_path(host: Host) -> None:
    long = "d" * 120  # too long for a socket address
    done = host.submit("--target", "local", "--data-dir", f"below/{long}", "--", "pwd")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"{host.home}/below/{long}/local/")
    done = host.submit("--target", "local", "--data-dir", "~/mine", "--", "pwd")
    assert done.stdout.startswith(f"{host.home}/mine/local/")


def test_a_closed_output_ends_it(host: Host) -> None:
    command = host.start("--target", "local", "--", "sh", "-c", "while echo y; do sleep 0.01; done")
    assert command.stdout is not None
    assert command.stdout.readline() == "y\n"
    command.stdout.close()
    assert command.wait(60) == 128 + 13
    assert host.is_clean()


@pytest.mark.full
@pytest.mark.parametrize("how", ['exec "$@"', 'trap "" INT; exec "$@"'], ids=["foreground", "background"])
def test_a_full_stdout_stops_the_job_with_an_error(host: Host, how: str) -> None:
    """A script's background job ignores SIGINT, so the command cannot use that signal to stop itself."""
    words = [*GPULAYER, "submit", "--target", "local", "--", "sh", "-c", "while echo y; do sleep 0.01; done"]
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            ["sh", "-c", how, "sh", *words], env=host.env, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60
        )
    assert done.returncode == 125
    assert done.stderr.splitlines()[-1] == "gpulayer: cannot write the output: No space left on device"
    assert host.is_clean()


# --- choosing the target --------------------------------------------------------------------------------------------


def test_without_a_daemon_it_runs_here_and_says_so(host: Host) -> None:
    done = host.submit("--", "echo", "hello")
    assert (done.returncode, done.stdout) == (0, "hello\n")
    pin(done.stderr)


def test_pythonpath_does_not_affect_the_private_node(host: Host) -> None:
    """PYTHONPATH is meant for the job, and would shadow the standard library."""
    own = host.home / "project"
    own.mkdir()
    for name in ("secrets", "trio"):
        (own / f"{name}.py").write_text("raise SystemExit('not for gpulayer')")
    done = host.submit("--target", "local", "--", "sh", "-c", "exit 7", env={"PYTHONPATH": str(own)})
    assert done.returncode == 7, done.stderr


@pytest.mark.parametrize("words", [("submit", "--", "true"), ("status",)])
def test_a_starting_daemon_is_waited_for(host: Host, words: tuple[str, ...]) -> None:
    """The README runs `gpulayer up &` and submits immediately."""
    host.data_dir.mkdir()
    with open(host.data_dir / "lock", "w") as lock:
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        command = host.start(*words[1:], command=words[0])
        assert command.stderr is not None
        pin(command.stderr.readline(), os.getpid())
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as made:
            made.bind(str(host.data_dir / "gpulayer.sock"))  # the command connects although nothing listens
            _, stderr = command.communicate(timeout=60)
    assert command.returncode == (125 if words[0] == "submit" else 3)
    assert "no daemon" in stderr
    assert "gpulayer.sock" in stderr


def test_a_process_that_does_not_hold_the_lock_is_not_waited_for(tmp_path: Path) -> None:
    (tmp_path / "lock").write_text(str(os.getpid()))
    connection = Connection(data_dir=str(tmp_path))
    assert connection.starting_daemon() is None
    with open(tmp_path / "lock"):
        assert connection.starting_daemon() == os.getpid()


@pytest.mark.full
def test_a_stale_lock_file_is_not_a_starting_daemon(host: Host) -> None:
    host.data_dir.mkdir()
    for text in (f"{os.getpid()}\n", "999999999\n", "", "x"):
        (host.data_dir / "lock").write_text(text)
        done = host.submit("--", "sh", "-c", "exit 7")
        assert done.returncode == 7, done.stderr
        assert "(pid " not in done.stderr


@pytest.mark.full
def test_the_path_hint_does_not_mention_a_daemon(host: Host) -> None:
    done = host.submit("--target", "local", "--", "no-such-program")
    assert done.returncode != 0
    assert "--env PATH" in done.stderr
    assert "daemon" not in done.stderr


def test_a_configured_daemon_prevents_the_local_fallback(host: Host) -> None:
    done = host.submit("--", "true", env={"GPULAYER_URL": "http://127.0.0.1:1"})
    assert done.returncode == 125
    assert re.search(r"no daemon .*http://127.0.0.1:1\b", done.stderr)
    done = host.submit("--target", "remote", "--service", "--", "true")
    assert done.returncode == 3
    # A killed daemon leaves its socket behind. Jobs meant for it must not run locally.
    host.data_dir.mkdir()
    (host.data_dir / "gpulayer.sock").touch()
    assert host.submit("--service", "--", "true").returncode == 3
    assert not host.directories()


@pytest.mark.full
def test_a_running_daemon_is_the_default_target(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path).start()
    try:
        assert daemon.cli("submit", "--", "true").returncode == 0
        assert daemon.cli("submit", "--target", "local", "--name", "aside", "--", "true").returncode == 0
        assert [job["name"] for job in daemon.cli_json("job", "list", "--all")] == ["true"]
    finally:
        daemon.end()


def test_a_local_run_cannot_be_detached(host: Host) -> None:
    done = host.submit("--target", "local", "--detach", "--", "true")
    assert (done.returncode, done.stdout) == (2, "")
    pin(done.stderr)
    assert "gpulayer up" in done.stderr
    # Without --target local, the error is the missing daemon.
    done = host.submit("--detach", "--", "true")
    assert done.returncode == 3
    assert re.search(r"^hint: .*gpulayer up", done.stderr, re.MULTILINE)


def test_a_dry_run_says_where_it_would_go(host_with_gpu: Host) -> None:
    done = host_with_gpu.submit("--target", "local", "--dry-run", "--gpus", "1", "--", "true")
    assert done.returncode == 0, done.stderr
    assert "devices=GPU-a" in done.stdout
    assert host_with_gpu.submit("--target", "local", "--dry-run", "--gpus", "2", "--", "true").returncode == 1
    assert host_with_gpu.is_clean()


def test_a_job_that_never_fits_fails_immediately(host_with_gpu: Host) -> None:
    done = host_with_gpu.submit("--target", "local", "--gpus", "1", "--gpu-model", "B200", "--", "true")
    assert (done.returncode, done.stdout) == (125, "")
    pin_error(done.stderr)
    assert "A10" in done.stderr
    assert "gpulayer job" not in done.stderr
    done = host_with_gpu.submit("--target", "local", "--service", "--gpus", "2", "--", "true")
    assert done.returncode == 1
    pin_error(done.stderr)
    done = host_with_gpu.submit("--target", "local", "--service", "--replicas", "2", "--", "true")
    assert done.returncode == 1
    assert "hint: add --spread any" in done.stderr
    assert host_with_gpu.is_clean()


# --- a service ----------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_service_stays_with_its_log_until_ctrl_c(host: Host) -> None:
    command = host.start("--target", "local", "--service", "--name", "web", "--", *SERVE)
    assert command.stdout is not None
    job_id, endpoint = command.stdout.readline().strip(), command.stdout.readline().strip()
    assert job_id.startswith("j-")
    assert "Directory listing" in get(endpoint)
    output = lines_until(command, '"GET / HTTP/1.1" 200')
    assert f"replica 0: ready at {endpoint}" in output
    interrupt(command)
    stdout, stderr = command.communicate(timeout=60)
    assert command.returncode == 130
    assert stdout == ""
    pin("\n".join(line for line in stderr.splitlines() if line.startswith("gpulayer: ")))
    assert stderr.splitlines()[-1].startswith("gpulayer: job web ")
    assert refuses(endpoint)
    assert host.is_clean()


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_sigterm_and_sighup_stop_the_job_gracefully(host: Host, number: signal.Signals) -> None:
    script = "trap 'echo goodbye; exit 0' TERM; echo up; while :; do sleep 0.1; done"
    command = host.start("--target", "local", "--service", "--no-port", "--", "sh", "-c", script)
    lines_until(command, "up")
    command.send_signal(number)
    _, stderr = command.communicate(timeout=60)
    assert command.returncode == 128 + number
    assert "goodbye" in stderr
    assert host.is_clean()


def test_a_second_ctrl_c_kills_a_job_that_ignores_sigterm(host: Host) -> None:
    for kind in ("batch", "service"):
        words = ("--service", "--no-port") if kind == "service" else ()
        command = host.start("--target", "local", "--stop-grace", "1h", *words, "--", *STUBBORN)
        run = host.wait_for_run()
        if kind == "service":
            lines_until(command, "up")
        else:
            assert command.stdout is not None
            assert command.stdout.readline() == "up\n"
        interrupt(command)
        lines_until(command, "Ctrl-C")
        assert is_alive(run)
        interrupt(command)
        command.communicate(timeout=60)
        assert command.returncode == 130
        assert not is_alive(run)
        assert host.is_clean()


@pytest.mark.full
def test_a_service_that_ends_permanently_reports_why(host: Host) -> None:
    script = "echo the cause; exit 7"
    done = host.submit("--target", "local", "--service", "--restart", "never", "--", "sh", "-c", script)
    assert (done.returncode, done.stdout) == (1, "")
    assert "the cause" in done.stderr.splitlines()
    assert "exit code 7" in done.stderr.splitlines()[-1]
    assert host.is_clean()
    script = f"until [ -e {host.home}/go ]; do sleep 0.05; done"
    words = ("--target", "local", "--service", "--no-port", "--restart", "on_failure")
    command = host.start(*words, "--", "sh", "-c", script)
    assert command.stdout is not None
    assert command.stdout.readline().startswith("j-")
    (host.home / "go").touch()
    _, stderr = command.communicate(timeout=60)
    assert command.returncode == 0, stderr
    assert host.is_clean()


def test_an_exposed_service_runs_locally_without_a_gateway(host: Host) -> None:
    options = ("--name", "llm", "--model", "m", "--min-replicas", "0", "--max-replicas", "4", "--restart", "never")
    done = host.submit(
        "--target", "local", "--service", *options, "--", "sh", "-c", "echo $GPULAYER_URL_PREFIX; exit 7"
    )
    pin(done.stderr.splitlines()[0])
    assert (done.returncode, "/s/llm" in done.stderr.splitlines()) == (1, True)
    assert host.is_clean()


@pytest.mark.full
def test_a_restart_says_the_new_address(host: Host) -> None:
    command = host.start("--target", "local", "--service", "--", *SERVE)
    assert command.stdout is not None
    first = [command.stdout.readline(), command.stdout.readline()][1].strip()
    os.kill(host.runs()[0], signal.SIGKILL)
    output = lines_until(command, "replica 0: ready at")
    if output[-1].endswith(first):  # that line was about the first run
        output = lines_until(command, "replica 0: ready at")
    second = output[-1].rpartition(" ")[2]
    assert second != first
    assert "Directory listing" in get(second)
    interrupt(command)
    command.communicate(timeout=60)
    assert host.is_clean()


@pytest.mark.full
def test_an_endpoint_change_is_reported_after_stdout_was_blocked(host: Host) -> None:
    """The service restarts while the command is blocked on its stdout."""
    theirs, ours = os.pipe()
    os.set_blocking(ours, False)
    with suppress(BlockingIOError):
        while True:
            os.write(ours, bytes(4096))
    os.set_blocking(ours, True)
    command = subprocess.Popen(
        [*GPULAYER, "submit", "--target", "local", "--service", "--", *SERVE],
        env=host.env,
        stdin=subprocess.DEVNULL,
        stdout=ours,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    os.close(ours)
    host.started.append(command)
    with os.fdopen(theirs) as stdout:
        first = lines_until(command, "replica 0: ready at")[-1].rpartition(" ")[2]
        (directory,) = (host.data_dir / "local").iterdir()
        job = connect(data_dir=directory).job("sh")
        time.sleep(0.5)  # the command is now blocked on stdout
        os.kill(host.runs()[0], signal.SIGKILL)
        wait_for(lambda: job.endpoints() not in ([], [first]))
        stdout.read(65536)
        second = lines_until(command, "replica 0: ready at")[-1].rpartition(" ")[2]
        assert second != first
        interrupt(command)
        command.communicate(timeout=60)
    assert host.is_clean()


def test_a_service_that_keeps_its_other_replicas_stays(host: Host) -> None:
    script = "[ $GPULAYER_REPLICA = 1 ] && exit 3; exec python3 -u -m http.server --bind $HOST $PORT"
    command = host.start(
        *("--target", "local", "--service", "--replicas", "2", "--spread", "any"),
        *("--restart", "never", "--on-replica-end", "keep", "--", "sh", "-c", script),
    )
    assert command.stdout is not None
    endpoint = [command.stdout.readline(), command.stdout.readline()][1].strip()
    assert "Directory listing" in get(endpoint)
    interrupt(command)
    _, stderr = command.communicate(timeout=60)
    assert command.returncode == 130
    assert re.search(r"^gpulayer: .*replica 1 .*permanently", stderr, re.MULTILINE)
    assert host.is_clean()


def test_a_service_answers_in_json(host: Host) -> None:
    command = host.start("--target", "local", "--service", "--no-port", "--json", "--", "sleep", "300")
    lines_until(command, "ready")
    interrupt(command)
    stdout, _ = command.communicate(timeout=60)
    assert json.loads(stdout)["state"] == "running"


@pytest.mark.full
def test_a_job_is_stopped_when_wait_expires(host: Host) -> None:
    done = host.submit("--target", "local", "--wait", "4s", "--", "sh", "-c", "echo begun; sleep 300")
    assert (done.returncode, done.stdout) == (124, "begun\n")
    pin(done.stderr)  # must not blame a user for the cancellation, or suggest submitting again
    done = host.submit("--target", "local", "--service", "--wait", "4s", "--", "sleep", "300")
    assert (done.returncode, done.stdout) == (124, "")
    assert "is not ready after 4s: replica 0 is starting: nothing listens on" in done.stderr
    assert host.is_clean()
    # --wait limits only the time until the service is ready.
    command = host.start("--target", "local", "--service", "--no-port", "--wait", "5s", "--", "sleep", "300")
    lines_until(command, "ready")
    time.sleep(5)
    assert command.poll() is None
    interrupt(command)
    command.communicate(timeout=60)


# --- clean-up -------------------------------------------------------------------------------------------------------

FAMILY = ("sh", "-c", "setsid sleep 301 & sh -c 'sleep 302' & wait")


def family(host: Host, *words: str) -> subprocess.Popen[str]:
    command = host.start("--target", "local", "--service", "--no-port", *words, "--", *FAMILY)
    wait_for(lambda: len(host.runs()) >= 4)
    return command


def test_a_command_that_is_killed_leaves_nothing(host: Host) -> None:
    command = family(host)
    cgroups = host.cgroups()
    command.kill()
    host.wait_for_nothing()
    assert not host.directories()
    assert not [path for path in cgroups if path.exists()]


def test_a_node_that_is_killed_takes_its_replicas_along(host: Host) -> None:
    command = family(host)
    cgroups = host.cgroups()
    node = host.node()
    os.kill(node, signal.SIGKILL)
    _, stderr = command.communicate(timeout=60)
    assert command.returncode == 1
    assert f"gpulayer: the private node (pid {node}) was killed by signal 9" in stderr
    assert host.is_clean()
    assert not [path for path in cgroups if path.exists()]


@pytest.mark.full
def test_both_killed_leave_a_directory_and_the_next_run_removes_it(host: Host) -> None:
    command = family(host)
    cgroups, node = host.cgroups(), host.node()
    os.kill(node, signal.SIGSTOP)  # keeps the node from cleaning up between the kills
    command.kill()
    os.kill(node, signal.SIGKILL)
    host.wait_for_nothing()
    assert not [path for path in cgroups if path.exists()]
    (left,) = host.directories()
    locked = left / "sandboxes" / "made-by-the-run" / "read-only"
    locked.mkdir(parents=True)
    locked.chmod(0o500)
    locked.parent.chmod(0o500)
    assert host.submit("--target", "local", "--", "sleep", "0.5").returncode == 0
    assert not host.directories()


def test_the_next_run_kills_an_orphaned_run(host: Host) -> None:
    command = host.start("--target", "local", "--", "sh", "-c", "trap '' TERM; sleep 300; true")
    run = host.wait_for_run()
    killed = [host.node(), *host.shims()]
    command.kill()
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    assert is_alive(run)
    assert host.submit("--target", "local", "--", "sleep", "6").returncode == 0
    assert not host.runs()
    assert not host.directories()


@pytest.mark.full
def test_the_next_run_spares_a_run_whose_shim_is_alive(host: Host) -> None:
    command = host.start("--target", "local", "--stop-grace", "12s", "--", *STUBBORN)
    assert command.stdout is not None
    assert command.stdout.readline() == "up\n"
    run = host.wait_for_run()
    node = host.node()
    os.kill(node, signal.SIGSTOP)  # keeps the node from cleaning up between the kills
    command.kill()
    os.kill(node, signal.SIGKILL)
    assert host.submit("--target", "local", "--", "sleep", "0.5").returncode == 0
    assert is_alive(run)
    assert len(host.directories()) == 1
    host.wait_for_nothing()
    assert host.submit("--target", "local", "--", "sleep", "0.5").returncode == 0
    assert not host.directories()


@pytest.mark.full
def test_ctrl_c_before_anything_runs_leaves_nothing(host: Host) -> None:
    for milliseconds in (50, 150, 250, 400, 600, 800, 1000):
        command = host.start("--target", "local", "--", "sleep", "300")
        time.sleep(milliseconds / 1000)
        _, stderr = interrupted(command)
        # The earliest signal may arrive during Python's startup.
        is_early = "import runpy" in stderr or "Fatal Python error" in stderr
        assert command.returncode in (130, -signal.SIGINT) or is_early, (milliseconds, stderr)
        host.wait_for_nothing()
        # A node that was interrupted before it reported its directory leaves it to the next run.
        assert len(host.directories()) <= 1
    assert host.submit("--target", "local", "--", "sleep", "0.5").returncode == 0
    assert host.is_clean()


@pytest.mark.full
def test_sigterm_to_the_private_node_stops_its_job(host: Host) -> None:
    command = host.start(
        "--target", "local", "--", "sh", "-c", "trap 'echo goodbye; exit 0' TERM; echo up; while :; do sleep 0.1; done"
    )
    assert command.stdout is not None
    assert command.stdout.readline() == "up\n"
    os.kill(host.node(), signal.SIGTERM)
    stdout, stderr = command.communicate(timeout=60)
    assert command.returncode == 125, stderr
    assert stdout == "goodbye\n"
    assert host.is_clean()


# --- devices ------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_gpu_that_a_daemon_has_given_away_is_waited_for(tmp_path: Path, host_with_gpu: Host) -> None:
    host = host_with_gpu
    daemon = Daemon(tmp_path, config=NAMED_GPU).start()
    try:
        held = daemon.submit(["sleep", "300"], gpus=1, port=False)
        daemon.wait_ready(held)
        command = host.start("--target", "local", "--gpus", "1", "--", "sh", "-c", "echo $CUDA_VISIBLE_DEVICES")
        output = lines_until(command, "replica 0: waiting: ")
        assert "GPU-a" in output[-1]
        assert not host.runs()
        daemon.cancel(held)
        stdout, _ = command.communicate(timeout=60)
        assert (command.returncode, stdout) == (0, "GPU-a\n")
    finally:
        daemon.end()
    assert host.is_clean()


@pytest.mark.full
def test_a_daemon_waits_for_a_gpu_that_a_local_run_has(tmp_path: Path, host_with_gpu: Host) -> None:
    daemon = Daemon(tmp_path, config=NAMED_GPU).start()
    try:
        command = host_with_gpu.start("--target", "local", "--gpus", "1", "--", "sleep", "300")
        host_with_gpu.wait_for_run()
        job = daemon.batch(["true"], gpus=1)
        daemon.wait_replica(
            job, lambda replica: replica["state"] == "waiting" and "GPU-a in use: held by" in replica["reason"]["text"]
        )
        lock = DeviceLocks(tmp_path, host_with_gpu.data_dir).path("GPU-a", is_declared=True)
        holders = {"gpulayer shim", "gpulayer submit --target local"}
        # A new shim sets its process name only after a moment.
        wait_for(lambda: {holder.command for holder in who_holds(lock)} == holders, 60)
        interrupt(command)
        command.communicate(timeout=60)
        assert daemon.wait_ended(job)["state"] == "succeeded"
    finally:
        daemon.end()


@pytest.mark.full
def test_a_lost_gpu_is_named_when_the_job_does_not_fit(host: Host, tmp_path: Path) -> None:
    fake = FakeNvml(tmp_path)
    try:
        fake.fault(1, "lost")
        done = host.submit("--target", "local", "--gpus", "2", "--", "true", env=fake.env())
        assert done.returncode == 125
        assert "not detected: GPU 1" in done.stderr
        pin_error(done.stderr)
    finally:
        fake.remove_locks()


@pytest.mark.full
def test_a_gpu_is_free_as_soon_as_command_and_node_were_killed(host_with_gpu: Host) -> None:
    command = host_with_gpu.start("--target", "local", "--gpus", "1", "--", "sleep", "300")
    host_with_gpu.wait_for_run()
    node = host_with_gpu.node()
    os.kill(node, signal.SIGSTOP)  # keeps the node from cleaning up between the kills
    command.kill()
    os.kill(node, signal.SIGKILL)
    done = host_with_gpu.submit("--target", "local", "--gpus", "1", "--wait", "60s", "--", "true")
    assert done.returncode == 0, done.stderr


@pytest.mark.full
def test_two_local_runs_do_not_share_a_gpu_without_a_uuid(tmp_path: Path) -> None:
    """The generated id depends on the node id, although no daemon has run here yet."""
    for host in _hosts(tmp_path, UNNAMED_GPU):
        first = host.start(
            "--target", "local", "--gpus", "1", "--", "sh", "-c", "echo $CUDA_VISIBLE_DEVICES; sleep 300"
        )
        assert first.stdout is not None
        uuid = first.stdout.readline().strip()
        second = host.start("--target", "local", "--gpus", "1", "--", "sh", "-c", "echo $CUDA_VISIBLE_DEVICES")
        lines_until(second, "replica 0: waiting: ")
        interrupt(first)
        first.communicate(timeout=60)
        stdout, _ = second.communicate(timeout=60)
        assert (second.returncode, stdout) == (0, f"{uuid}\n")
        daemon = Daemon(tmp_path, config=UNNAMED_GPU).start()
        try:
            assert daemon.cli_json("status")["nodes"][0]["devices"][0]["uuid"] == uuid
        finally:
            daemon.end()


# --- permissions and disks ------------------------------------------------------------------------------------------


def as_nobody(home: Path, *words: str, data_dir: str) -> subprocess.CompletedProcess[str]:
    # Keep the capability to read, because the interpreter may be in root's home directory.
    rights = ("--inh-caps", "-all,+dac_read_search", "--ambient-caps", "+dac_read_search")
    user = ("setpriv", "--reuid", "nobody", "--regid", "nogroup", "--clear-groups", *rights)
    return subprocess.run(
        [*user, *GPULAYER, "submit", "--target", "local", *words],
        env={
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "GPULAYER_CONFIG": str(home / "gpulayer.toml"),
            "GPULAYER_DATA_DIR": data_dir,
        },
        cwd="/",
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.root
@pytest.mark.skipif(shutil.which("setpriv") is None, reason="needs setpriv")
@pytest.mark.full
def test_an_unprivileged_user_needs_a_writable_data_directory() -> None:
    home = Path("/tmp") / f"gpulayer-test-{os.getpid()}"
    home.mkdir(mode=0o700)
    try:
        (home / "gpulayer.toml").touch()
        os.chown(home, pwd.getpwnam("nobody").pw_uid, -1)
        done = as_nobody(home, "--", "sh", "-c", "id -un; pwd", data_dir=str(home / "data"))
        assert done.returncode == 0, done.stderr
        user, directory = done.stdout.splitlines()
        assert user == "nobody"
        assert directory.startswith(f"{home}/data/local/")
        assert not list((home / "data" / "local").iterdir())
        done = as_nobody(home, "--", "true", data_dir="/var/lib/gpulayer-of-root/deep")
        assert done.returncode == 125
        assert "/var/lib/gpulayer-of-root/deep/local: Permission denied" in done.stderr
        pin(done.stderr)
    finally:
        shutil.rmtree(home)


@pytest.mark.root
@pytest.mark.full
def test_a_full_disk_is_reported_without_a_traceback(host: Host) -> None:
    host.data_dir.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(host.data_dir)], check=True)
    try:
        (host.data_dir / "filler").write_bytes(bytes(60 * 1024))
        done = host.submit("--target", "local", "--", "true")
        assert done.returncode == 125
        assert "No space left on device" in done.stderr
        assert "hint: " in done.stderr
        assert "Traceback" not in done.stderr
        assert host.is_clean()
    finally:
        subprocess.run(["umount", str(host.data_dir)], check=True)


@pytest.mark.root
@pytest.mark.full
def test_a_job_that_filled_the_disk_can_still_be_stopped(host: Host) -> None:
    """The cancellation is written to the disk reserve."""
    host.data_dir.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=90m", "tmpfs", str(host.data_dir)], check=True)
    # The trap writes to another disk. A file in the sandbox would get the job stopped.
    filler = (
        "sh",
        "-c",
        f"trap 'echo >> {host.home}/asked; exit' TERM; cat /dev/zero > ../../../big; echo full; sleep 300 & wait",
    )
    try:
        command = host.start("--target", "local", "--", *filler)
        assert command.stdout is not None
        assert command.stdout.readline() == "full\n"
        interrupt(command)
        _, stderr = command.communicate(timeout=60)
        assert command.returncode == 130
        assert "job sh was cancelled" in stderr
        assert host.is_clean()
        done = host.submit("--target", "local", "--wait", "4s", "--", *filler)
        assert done.returncode == 124
        assert "has not ended after 4s" in done.stderr
        assert host.is_clean()
        assert (host.home / "asked").read_text() == "\n\n"
    finally:
        subprocess.run(["umount", "-l", str(host.data_dir)], check=True)


@pytest.mark.root
def test_a_read_only_disk_is_reported_with_a_hint(host: Host) -> None:
    host.data_dir.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", str(host.data_dir)], check=True)
    try:
        done = host.submit("--target", "local", "--", "true")
        assert done.returncode == 125
        assert f"{host.data_dir}/local: Read-only file system" in done.stderr
        pin(done.stderr)
    finally:
        subprocess.run(["umount", str(host.data_dir)], check=True)


def test_an_invalid_configuration_is_a_usage_error(tmp_path: Path) -> None:
    for host in _hosts(tmp_path, "[log]\n"):
        done = host.submit("--target", "local", "--service", "--", "true")
        assert done.returncode == 2
        assert "'log'" in done.stderr
        pin(done.stderr)


def _hosts(tmp_path: Path, config: str) -> Iterator[Host]:
    yield from _cleaned_up(Host(tmp_path, config))


# --- the files of a run -----------------------------------------------------------------------------------------------


def bundled(host: Host, script: str, *options: str) -> tuple[str, ...]:
    code = host.home / "code"
    (code / "lib").mkdir(parents=True, exist_ok=True)
    (code / "lib" / "utils.py").write_text("RATE = 1\n")
    return "--name", "train", "--bundle", str(code), *options, "--", "sh", "-c", script


def printed_directory(stderr: str) -> Path:
    (path,) = re.findall(r"files .* are in (/\S+)", stderr)
    return Path(path)


def test_the_new_files_of_a_run_stay_and_their_path_is_printed(host: Host) -> None:
    """The run used to exit with 0, and delete its model."""
    done = host.submit(*bundled(host, "echo weights > model.pt"))
    assert done.returncode == 0
    model = printed_directory(done.stderr) / "model.pt"

    unchanged = host.submit(*bundled(host, "mkdir out lib/__pycache__; cp lib/utils.py lib/__pycache__/utils.pyc"))
    assert (unchanged.returncode, "local-results" in unchanged.stderr) == (0, False)
    assert len(os.listdir(host.data_dir / "local-results")) == 1
    assert model.read_text() == "weights\n"
    assert host.is_clean()


@pytest.mark.full
@pytest.mark.parametrize(
    ("script", "options", "path"),
    [
        ("echo 2 > model.pt; exit 3", (), "model.pt"),
        ("mkdir exp; touch exp/pyvenv.cfg; echo 2 > exp/model.pt", (), "exp/model.pt"),
        ("echo 2 > model.pt; touch -d 2001-01-01 model.pt", (), "model.pt"),
        ("sleep 0.1; echo 'RATE = 2' > lib/utils.py", (), "lib/utils.py"),
        ("echo 2 > model.pt", ("--reuse", "key"), "model.pt"),
        ("mkdir -p saves; echo 2 > saves/last", ("--checkpoint", "saves"), "saves/last"),
        ("echo $GPULAYER_INDEX > n", ("--completions", "3"), "2/n"),
        ("echo 2 > n; exit 1", ("--retries", "1"), "0.attempt-1/n"),
    ],
)
def test_every_kind_of_result_stays(host: Host, script: str, options: tuple[str, ...], path: str) -> None:
    done = host.submit(*bundled(host, script, *options))
    assert "2" in (printed_directory(done.stderr) / path).read_text()
    assert host.is_clean()


@pytest.mark.full
def test_neither_an_environment_nor_a_workdir_is_kept_as_a_result(host: Host) -> None:
    assert host.submit(*bundled(host, "true", "--setup", "mkdir .venv; touch .venv/pyvenv.cfg")).returncode == 0
    assert host.submit("--workdir", ".", "--", "touch", "model.pt").returncode == 0
    assert (host.home / "model.pt").exists()
    assert not (host.data_dir / "local-results").exists()


@pytest.mark.full
@pytest.mark.parametrize("killed", ["nothing", "command", "node", "node and command"])
def test_files_stay_however_a_run_is_interrupted(host: Host, killed: str) -> None:
    command = host.start(*bundled(host, "echo weights > model.pt; echo saved >&2; exec sleep 300"))
    lines_until(command, "saved")
    node = host.node()
    if killed == "nothing":
        interrupt(command)
    if "node" in killed:
        os.kill(node, signal.SIGSTOP)
    if "command" in killed:
        command.kill()
    if "node" in killed:
        os.kill(node, signal.SIGKILL)
    _, stderr = command.communicate(timeout=60)
    host.wait_for_nothing()
    if "command" in killed:
        until_tidy = f"until [ $(ls {host.data_dir}/local | wc -l) = 1 ]; do sleep 0.1; done"
        stderr = host.submit("--", "sh", "-c", until_tidy).stderr
    assert (printed_directory(stderr) / "model.pt").read_text() == "weights\n"
    assert host.is_clean()


def test_files_that_cannot_be_moved_stay_where_they_are(host: Host) -> None:
    host.data_dir.mkdir(mode=0o700)
    (host.data_dir / "local-results").touch()
    done = host.submit(*bundled(host, "echo weights > model.pt"))
    assert done.returncode == 0
    assert list(printed_directory(done.stderr).glob("*/work/model.pt"))
