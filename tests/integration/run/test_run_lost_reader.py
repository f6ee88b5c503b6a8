"""A command from `gpulayer run` outlasts a dropped ssh connection, and a stalled terminal costs bounded memory."""

import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from gpulayer.shim import tree
from gpulayer.shim.stream_link import LEFT_SECONDS_MAX
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.running import UNTIL_GO
from tests.integration.sshd import PRIVATE_RUN, provide_sshd

pytestmark = pytest.mark.shared_daemon

TRAINING = f"echo ready; {UNTIL_GO}; for n in 1 2 3 4; do echo step $n; echo bar >&2; sleep 0.4; done"
STEPS = [f"step {number}" for number in (1, 2, 3, 4)]


@contextmanager
def over_ssh(project, line):
    """Run a line through a real sshd, without a terminal. The sshd serves this one connection, and needs no port."""
    if not shutil.which("ssh"):
        pytest.skip("needs ssh")
    home = project.directory
    sshd = shutil.which("sshd", path=provide_sshd(home))
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key"], check=True)
    (home / "sshd_config").write_text(f"HostKey {home}/key\nAuthorizedKeysFile {home}/key.pub\nStrictModes no\n")
    # An unpacked sshd comes without the account that it needs. Only the namespace below sees this file.
    (home / "passwd").write_text(Path("/etc/passwd").read_text() + "sshd:x:65533:65534::/run/sshd:/bin/false\n")
    start = f"mount --bind {home}/passwd /etc/passwd && mkdir /run/sshd && exec {sshd} -i -f {home}/sshd_config"
    proxy = shlex.join(["unshare", "--mount", *PRIVATE_RUN, "sh", "-c", start])
    options = [f"ProxyCommand={proxy}", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"]
    variables = [f"{name}={value}" for name, value in project.env.items() if not name.startswith("SSH_")]
    gpulayer = shlex.join(["env", *variables, sys.executable, "-m", "gpulayer"])
    command = ["ssh", "-F", "none", "-i", home / "key", *(f"-o{each}" for each in options), "root@localhost"]
    remote = f"cd {home}; {line.replace('$GL', gpulayer)}"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*command, remote], **pipes) as ssh:
        try:
            yield ssh
        finally:
            ssh.kill()


@pytest.mark.root
@pytest.mark.parametrize(
    "redirection",
    ["", *(pytest.param(each, marks=pytest.mark.full) for each in ("2>&1", "| tee log", "2>&1 | tee log", "> log"))],
)
def test_a_dropped_ssh_connection_leaves_the_command_running(project, daemon, redirection):
    with over_ssh(project, f"$GL run --name kept sh -c '{TRAINING}' {redirection}") as ssh:
        if redirection == "> log":
            project.wait_file("log")
        else:
            assert ssh.stdout.readline() == b"ready\n", ssh.stderr.read()
    project.go()
    assert daemon.wait_ended("kept")["state"] == "succeeded"
    assert [line for line in daemon.output("kept") if line.startswith("step")] == STEPS
    if redirection == "> log":
        wait_for(lambda: project.wait_file("log").splitlines()[1:] == STEPS)


@pytest.mark.full
@pytest.mark.root
@pytest.mark.parametrize("options", ["", "--completions 1"])
def test_a_connection_that_drops_in_the_queue_leaves_the_job_there(project, daemon, options):
    holder = project.queue("--gpus", "2", "sh", "-c", UNTIL_GO)
    with over_ssh(project, f"$GL run --name queued {options} sh -c '{TRAINING}' > log") as ssh:
        assert b"waiting" in ssh.stderr.readline()
    time.sleep(7)  # the client writes a reminder
    project.go()
    assert [daemon.wait_ended(job)["state"] for job in (holder, "queued")] == ["succeeded"] * 2
    if not options:
        wait_for(lambda: project.wait_file("log").splitlines()[1:] == STEPS)


@pytest.mark.full
@pytest.mark.root
@pytest.mark.parametrize("rest", ["| head -1", "2>&1 | head -1", ""])
def test_head_still_ends_a_command_at_either_end_of_ssh(project, daemon, rest):
    with over_ssh(project, f"$GL run --name endless yes {rest}") as ssh:
        assert ssh.stdout.readline() == b"y\n"
        ssh.stdout.close()
        ssh.wait(SECONDS_MAX)
    assert daemon.wait_ended("endless")["replicas"][0]["last_exit"]["signal"] == 13


STALLED_WRITER = """
import sys, tracemalloc
from gpulayer.cli.run.streams import OutputWriter
from gpulayer.shim.stream_messages import TERMINAL, Message

tracemalloc.start()
writer = OutputWriter(lambda: None)
for number in range(10_000):
    writer.put(Message(TERMINAL, number, b"%4095d\\n" % number))
with open("peak", "w") as file:
    print(tracemalloc.get_traced_memory()[1], file=file)
writer.flush()
sys.exit(not writer.has_dropped)
"""


def test_a_stalled_terminal_gets_the_newest_output_from_a_bounded_queue(project):
    (project.directory / "stalled.py").write_text(STALLED_WRITER)
    screen = project.screen("$PY stalled.py")
    assert int(project.wait_file("peak")) < 8 * 2**20
    last = b""
    while not last.endswith(b" 9999\r\n"):
        last = last[-8:] + os.read(screen.fd, 65536)
    assert screen.exit_code() == 0


@pytest.mark.full
def test_the_client_does_not_grow_after_the_shim_has_given_up_on_its_terminal(project, daemon):
    script = f"echo ready; {UNTIL_GO}; head -c 300000000 /dev/zero; echo > written; echo last; sleep 300"
    screen = project.screen(f"echo $$ > pid; exec $GL run --name stalled sh -c '{script}'")
    screen.expect("ready")
    screen.type("\x13")  # Ctrl-S
    project.go()
    time.sleep(LEFT_SECONDS_MAX)
    project.wait_file("written")
    status = Path(f"/proc/{int(project.wait_file('pid'))}/status").read_bytes()
    assert tree.status_number(status, b"VmHWM") < 60 * 1024
    daemon.cli("job", "cancel", "stalled")
    screen.type("\x11")
    screen.expect("some output has not reached this client")
