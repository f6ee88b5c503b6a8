"""The command of `gpulayer run` has its caller's input, output, terminal and Ctrl-C."""

import os
import random
import signal
import socket
import subprocess
import sys
import termios

import pytest

from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.running import PYTHON, UNTIL_GO

pytestmark = pytest.mark.shared_daemon


def wait_for_keyboard(screen):
    """Wait until the client passes on each key. Unlike it, readline leaves IEXTEN on."""
    wait_for(lambda: not termios.tcgetattr(screen.fd)[3] & termios.IEXTEN)


def test_pipes_stay_exact_beyond_what_the_log_keeps(project):
    data = random.Random(1).randbytes(2**20) * 40
    code, output, errors = project.run("sh", "-c", r"cat; printf 'a\r\nb' >&2; exit 3", input=data)
    assert (code, errors, len(output), output == data) == (3, "a\r\nb", len(data), True)


def test_both_outputs_in_one_pipe_keep_their_order(project):
    script = "for n in $(seq 200); do echo out $n; echo err $n >&2; done"
    expected = subprocess.check_output(["sh", "-c", script], stderr=subprocess.STDOUT)
    assert project.run("sh", "-c", script, stderr=subprocess.STDOUT) == (0, expected, "")


@pytest.mark.parametrize("kind", ["pipe", "file", "socket"])
def test_input_that_the_command_leaves_stays_for_the_callers_loop(project, kind):
    if kind == "file":
        writer = os.open(project.directory / "list", os.O_WRONLY | os.O_CREAT)
        reader = os.open(project.directory / "list", os.O_RDONLY)
    else:
        reader, writer = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    os.write(writer, b"one\ntwo\nthree\n")
    os.close(writer)
    with open(reader, "rb", buffering=0) as source:
        assert project.run(*PYTHON, "import select; select.select([0], [], [])", stdin=source) == (0, b"", "")
        assert project.run("sh", "-c", "read line; echo $line", stdin=source) == (0, b"one\n", "")
        assert source.read() == b"two\nthree\n"


def test_a_reader_that_leaves_ends_the_command_with_sigpipe(project):
    process = project.start("run", "yes")
    assert process.stdout.readline() == b"y\n"
    process.stdout.close()
    assert (process.wait(SECONDS_MAX), process.stderr.read()) == (141, b"")


def test_a_slow_reader_does_not_keep_an_ended_command_on_its_gpu(project, daemon):
    process = project.start("run", "--name", "slow", "head", "-c", "900000", "/dev/zero")
    process.stdout.peek()
    assert daemon.wait_ended("slow")["state"] == "succeeded"
    assert (len(process.stdout.read()), process.wait(SECONDS_MAX)) == (900000, 0)


def test_output_that_cannot_be_written_is_no_success(project):
    with open("/dev/full", "wb") as full:
        code, _, errors = project.run("echo", "result", stdout=full)
    assert (code, "No space left" in errors) == (125, True)


def test_a_retry_reads_a_file_again_but_never_the_rest_of_a_pipe(project):
    second_succeeds = ("--retries", "1", "sh", "-c", "cat; test $GPULAYER_ATTEMPT = 2")
    (project.directory / "in").write_text("data\n")
    with open(project.directory / "in") as source:
        assert project.run(*second_succeeds, stdin=source)[:2] == (0, b"data\ndata\n")
    code, output, errors = project.run(*second_succeeds, input=b"data\n")
    assert (code, output, "consumed the pipe" in errors) == (125, b"data\n", True)


def test_a_progress_bar_a_prompt_and_pdb_work_and_typed_text_is_not_logged(project, daemon):
    (project.directory / "debug.py").write_text(
        "import os, sys\n"
        "print('\\rbar', os.get_terminal_size(2).columns, end='', file=sys.stderr)\n"
        "token = input('token: ')\n"
        "breakpoint()\n"
        "print('columns', os.get_terminal_size().columns)\n"
    )
    screen = project.screen("$GL run $PY debug.py")
    modes = termios.tcgetattr(screen.fd)
    screen.expect("\rbar 100token: ")
    wait_for_keyboard(screen)
    screen.type("x\x7fhunter2\r")
    screen.expect("hunter2\r\n")
    screen.expect("(Pdb) ")
    screen.resize(30, 77)
    screen.type("p len(token) * 6\r")
    screen.expect("42\r\n")
    screen.type("c\r")
    screen.expect("columns 77\r\n")
    assert (screen.exit_code(), termios.tcgetattr(screen.fd)) == (0, modes)
    logged = "\n".join(daemon.output("debug"))
    assert ("columns 77" in logged, "hunter2" in logged) == (True, False)


def test_ctrl_c_is_the_commands_to_handle_also_behind_tee(project, daemon):
    (project.directory / "saver.py").write_text(
        "import time\n"
        "try:\n    print('ready'); time.sleep(300)\n"
        "except KeyboardInterrupt:\n"
        "    for n in range(10): print('saving'); time.sleep(0.03)\n"
    )
    screen = project.screen("trap : INT; $GL run $PY saver.py | tee log")
    screen.expect("ready")
    screen.type("\x03")
    assert daemon.wait_ended("saver")["state"] == "succeeded"


@pytest.mark.parametrize("options", ["", "--retries 3", "--completions 5"])
def test_ctrl_c_ends_the_job_and_the_callers_loop(project, daemon, options):
    command = "sh -c 'echo ready; exec sleep 300'"
    screen = project.screen(f"for n in 1 2; do $GL run --name loop {options} {command}; echo next; done")
    screen.expect("ready")
    screen.type("\x03")
    assert (screen.exit_code(), b"next" in screen.shown) == (-signal.SIGINT, False)
    assert daemon.wait_ended("loop")["state"] == ("cancelled" if options else "failed")


def test_ctrl_c_cancels_a_queued_job_but_sigterm_ends_only_the_client(project, daemon):
    holder = project.start("run", "--name", "holder", "--gpus", "2", "sh", "-c", f"echo ready; {UNTIL_GO}")
    assert holder.stdout.readline() == b"ready\n"
    screen = project.screen("$GL run --name queued true")
    screen.expect("waiting")
    screen.type("\x03")
    assert daemon.wait_ended("queued")["state"] == "cancelled"
    holder.terminate()
    assert b"gpulayer job cancel holder" in holder.communicate(timeout=SECONDS_MAX)[1]
    project.go()
    assert daemon.wait_ended("holder")["state"] == "succeeded"


def test_a_closed_terminal_leaves_the_command_running_for_job_attach(project):
    screen = project.screen("$GL run --name asks sh -c 'echo ready; read code; exit $code'")
    screen.expect("ready")
    screen.hang_up()
    again = project.screen("$GL job attach asks")
    wait_for_keyboard(again)
    again.type("7\r")
    assert again.exit_code() == 7


@pytest.mark.parametrize("redirection", ["> log", "| tee log"])
def test_a_closed_terminal_harms_no_command_with_redirected_output(project, daemon, redirection):
    script = f"echo ready >&2; {UNTIL_GO}; for n in 1 2 3; do echo $n; echo bar >&2; sleep 0.1; done"
    screen = project.screen(f"$GL run --name kept sh -c '{script}' {redirection}; true")
    screen.expect("ready")
    screen.hang_up()
    assert "job logs -f kept" in project.cli("job", "attach", "kept")[2]  # it would take the file's output
    project.go()
    assert daemon.wait_ended("kept")["state"] == "succeeded"
    if redirection == "> log":
        wait_for(lambda: project.wait_file("log") == "1\n2\n3\n")


CLOSES_AT_THE_LAST_MOMENT = """
import os
from gpulayer.cli.run.streams import terminal_size

window, terminal = os.openpty()
os.dup2(terminal, 2)
real_size = os.get_terminal_size

def size_after_closing(fd):
    if fd == 2:
        os.close(window)
    return real_size(fd)

os.get_terminal_size = size_after_closing
print(*terminal_size())
"""


def test_a_terminal_may_close_while_the_client_asks_for_its_size():
    done = subprocess.run([sys.executable, "-c", CLOSES_AT_THE_LAST_MOMENT], capture_output=True, input=b"")
    assert (done.returncode, done.stdout) == (0, b"24 80\n")


def test_a_client_that_gets_no_signal_from_its_closed_terminal_still_fills_the_file(project, daemon):
    """The client has notes to write, here about a retry. After `disown` or `setsid`, no SIGHUP announces the loss."""
    script = f"echo ready >&2; {UNTIL_GO}; test -e failed || {{ touch failed; exit 1; }}; echo second"
    screen = project.screen(f"setsid -w $GL run --name kept --retries 1 sh -c '{script}' > log; true")
    screen.expect("ready")
    screen.hang_up()
    project.go()
    assert daemon.wait_ended("kept")["state"] == "succeeded"
    assert project.wait_file("log") == "second\n"


def test_the_keyboard_stays_with_the_shell_for_pasted_lines_and_in_the_background(project):
    screen = project.screen("PS1='ready> ' bash --norc -i")
    screen.expect("ready> ")
    screen.type("$GL run sleep 0.5\necho pasted $((1 + 1))\n")
    screen.expect("pasted 2")
    screen.type("$GL run sh -c 'echo began $((1 + 2)); read x; echo got $x' &\n")
    screen.expect("began 3")
    screen.type("echo mine $((2 + 2))\n")
    screen.expect("mine 4")
    screen.type("fg\n")
    screen.expect("read x")
    wait_for_keyboard(screen)
    screen.type("\x1a")
    screen.expect("Stopped")
    screen.type("fg\n")
    screen.expect("ready> fg")
    screen.expect("read x")
    wait_for_keyboard(screen)
    screen.type("five\n")
    screen.expect("got five")


def test_a_password_is_not_echoed_in_a_pipeline_and_other_lines_once(project):
    script = "import getpass; print(len(getpass.getpass()), flush=True); print(input().upper())"
    screen = project.screen(f"$GL run $PY -c '{script}' | cat")
    screen.expect("Password: ")
    screen.type("hunter2\r")
    screen.expect("7\r\n")
    screen.type("shown\r")
    screen.expect("SHOWN")
    assert (screen.exit_code(), b"hunter2" in screen.shown, screen.shown.count(b"shown")) == (0, False, 1)


@pytest.mark.parametrize("code", [0, 3])
def test_a_filter_that_the_command_leaves_behind_finishes_its_file(project, code):
    screen = project.screen(f"$GL run bash -c 'exec > >(sleep 0.3; cat > log); echo all; exit {code}'")
    assert (screen.exit_code(), screen.shown, (project.directory / "log").read_text()) == (code, b"", "all\n")


@pytest.mark.full
def test_a_process_that_stays_in_the_background_is_stopped_and_named(project):
    code, _, errors = project.run("sh", "-c", "sleep 300 &")
    assert (code, "in the background: sleep" in errors) == (0, True)
