"""`gpulayer top` on a real pseudo-terminal, whose output a terminal emulator interprets."""

import fcntl
import os
import re
import select
import signal
import struct
import subprocess
import termios
from contextlib import suppress

import pytest

from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import SECONDS_MAX, get, standing_still, wait_for
from tests.integration.gpus import SLEEP, ready
from tests.integration.programs import serve
from tests.own_ports import free_port

pyte = pytest.importorskip("pyte")

ENTER, LEAVE = b"\033[?1049h", b"\033[?1049l"


class Top:
    """The command, as the foreground process of a terminal."""

    def __init__(self, daemon, *arguments, **env):
        self.master, self.slave = os.openpty()
        self.screen, self.output = pyte.Screen(100, 30), b""
        self.stream, self.modes = pyte.ByteStream(self.screen), termios.tcgetattr(self.slave)
        self.resize(100, 30)
        env = {"GPULAYER_DATA_DIR": str(daemon.data_dir), "TERM": "xterm", "LC_ALL": "C.UTF-8", "NO_COLOR": ""} | env
        command = ["setsid", "--ctty", *daemon.command, "top", *arguments]
        self.process = subprocess.Popen(
            command, env=daemon.env | env, **dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        )

    def resize(self, columns, rows):
        self.screen.resize(rows, columns)
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def press(self, keys):
        os.write(self.master, keys.encode())

    def text(self):
        while select.select([self.master], [], [], 0)[0]:
            self.output += (data := os.read(self.master, 65536))
            self.stream.feed(data)
        return "\n".join(line.rstrip() for line in self.screen.display)

    def shows(self, pattern, *, without="\0"):
        wait_for(lambda: re.search(pattern, text := self.text(), re.MULTILINE) and without not in text, what=self.text)

    def exit_code(self):
        """Wait for the exit, and check that the terminal is as it was before."""
        wait_for(lambda: self.text() is not None and self.process.poll() is not None)
        self.text()
        assert termios.tcgetattr(self.slave) == self.modes
        assert self.output.count(ENTER) == self.output.count(LEAVE)
        assert not self.screen.cursor.hidden
        return self.process.returncode


@pytest.fixture
def top():
    started = []
    yield lambda *arguments, **env: started.append(Top(*arguments, **env)) or started[-1]
    for each in started:
        each.process.kill()
        each.process.wait(SECONDS_MAX)
        for descriptor in (each.master, each.slave):
            with suppress(TypeError):
                os.close(descriptor)


def test_top_follows_changes_keys_and_a_resize_and_restores_the_terminal(make_daemon, top):
    daemon = make_daemon(config=ONE_GPU.replace("A10", "A10 日本")).start()
    shown = top(daemon)
    shown.shows(r"0/1 GPUs held")
    ready(daemon, name="first", gpus=1)
    daemon.submit(SLEEP, name="second", gpus=1, port=False, gpu_model="\033]0;title\a")
    shown.shows(r"A10 日本 .* first\.0")
    shown.shows(r"^second +50 +1 GPU .*x1b")
    shown.press("\033[C\033[C\033[C")
    shown.shows(r"^first +running +1/1", without="second")
    shown.resize(36, 8)
    shown.shows(r"^first +running(.*\n)+ 1 2 3 4 jobs +5 +q quit  / filter\Z")
    shown.press("q")
    assert shown.exit_code() == 0
    assert not shown.screen.title
    assert b"\033[2J" not in shown.output
    assert b"\033[32m" in shown.output


@pytest.mark.full
@pytest.mark.shared_daemon
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_ctrl_c_and_signals_restore_the_terminal(daemon, top, number):
    shown = top(daemon, NO_COLOR="1")
    shown.shows("q quit")
    shown.press("\x03") if number == signal.SIGINT else shown.process.send_signal(number)
    assert shown.exit_code() == 128 + number
    assert not re.search(rb"\033\[[0-9;]*3[0-9]m", shown.output)


@pytest.mark.full
@pytest.mark.shared_daemon
def test_top_exits_when_its_terminal_is_closed(daemon, top):
    shown = top(daemon)
    shown.shows("q quit")
    os.close(shown.master)
    shown.master = None
    assert shown.process.wait(SECONDS_MAX) == 128 + signal.SIGHUP


@pytest.mark.full
@pytest.mark.shared_daemon
def test_without_a_terminal_or_with_once_top_prints_one_snapshot(daemon, top, tmp_path):
    job = ready(daemon, name="web", gpus=0.5)
    piped = daemon.cli("top")
    assert (piped.returncode, "web.0 (0.5)" in piped.stdout, "\033" in piped.stdout) == (0, True, False)
    assert daemon.cli_json("top")["jobs"][job]["name"] == "web"
    assert daemon.cli("top", "--data-dir", str(tmp_path)).returncode == 3
    for shown in (top(daemon, "--once"), top(daemon, TERM="dumb")):
        assert shown.exit_code() == 0
        assert "web.0 (0.5)" in shown.text()
        assert ENTER not in shown.output


@pytest.mark.full
def test_top_reports_a_dead_or_paused_daemon_and_recovers(daemon, top):
    shown = top(daemon)
    shown.shows("q quit")
    daemon.kill9()
    shown.shows(r"\AData is \d+s old.*unreachable\n1 node")
    ready(daemon.start(), name="later")
    shown.shows("^later", without="Data is")
    with standing_still({daemon.pid}):
        shown.shows(r"\AData is \d+s old")
        shown.press("2")
        shown.shows("i idle")
    shown.shows(r"\A1 node")


@pytest.mark.full
@pytest.mark.production_timing
def test_top_reports_a_lost_leader_and_recovers(cluster, top):
    leader, other = cluster(2).all
    ready(other, name="web", node="n2")
    shown = top(other)
    shown.shows("leader n1")
    leader.kill9()
    shown.shows(r"\ANo leader; jobs are up to \d+s old")
    shown.shows("^web ")
    leader.start()
    shown.shows("leader n1", without="No leader")


@pytest.mark.full
def test_top_ends_with_an_error_when_its_token_is_revoked(make_daemon, top):
    daemon = make_daemon(api_port=free_port()).start()
    token = daemon.call("POST", "/v1/tokens", {"role": "read"})
    shown = top(daemon, "--url", f"http://127.0.0.1:{daemon.api_port}", GPULAYER_TOKEN=token["token"])
    shown.shows("q quit")
    assert daemon.request("DELETE", f"/v1/tokens/{token['id']}")[0] == 204
    assert shown.exit_code() == 5
    assert b"token" in shown.output.rpartition(LEAVE)[2]


@pytest.mark.full
def test_top_shows_the_drivers_readings_and_the_gateways_request_rate(make_daemon, top, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    daemon = make_daemon(env=nvml.env()).start()
    daemon.wait_ready(daemon.submit(serve(), name="llm", gpus=1, expose=True, public=True))
    nvml.use(0, 90, 40960)
    shown = top(daemon)
    shown.shows(r" 90% +\|{9}· +40.0/80GiB +llm\.0")
    address, _, path = daemon.cli("job", "url", "llm").stdout.strip().removeprefix("http://").partition("/")
    wait_for(
        lambda: get(address, f"/{path}pid") and re.search(r"^llm .* 90% +[0-9.]+ +0 ", shown.text(), re.M),
        what=shown.text,
    )
    assert "req/s" in shown.text()
