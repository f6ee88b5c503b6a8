"""ssh and pdsh: run a command on the job's own nodes as a step. Everything else goes to the host's programs."""

from __future__ import annotations

import getopt
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, NamedTuple, NoReturn

from gpulayer.runners.slurm_job import hostlist, job, outputs
from gpulayer.runners.slurm_job.errors import CommandError
from gpulayer.runners.slurm_job.job import ENV

# The options with which ssh only runs a command. The others forward ports, jump to another host, or print something.
_SSH_OPTIONS = "46AaCfKknqTtvXxYyb:c:E:e:F:i:l:m:o:p:"
_PDSH_OPTIONS = "SNbf:t:R:w:x:"
# A login has none of these. With them, a launcher would take itself for the only task of its job.
_OF_A_TASK = ("PROCID", "LOCALID", "NODEID", "NTASKS", "NPROCS", "NTASKS_PER_NODE", "GTIDS")
_LINE_BYTES_MAX = 2**16


class Login(NamedTuple):
    user: str
    host: str
    options: dict[str, str]
    command: list[str]


def login_of(arguments: Sequence[str]) -> Login | None:
    """Parse the arguments of ssh. Return None if it would do more than run a command. Pure."""
    try:
        before, (destination, *rest) = getopt.getopt(list(arguments), _SSH_OPTIONS)
        after, command = getopt.getopt(rest, _SSH_OPTIONS)
    except (getopt.GetoptError, ValueError):
        return None
    options = dict(before + after)
    (user, _, host) = destination.rpartition("@")
    return Login(user or options.get("-l", ""), host, options, command)


def ssh(arguments: list[str]) -> int:
    login = login_of(arguments)
    if login is None or login.host not in job.node_names() or not _is_own_user(login.user):
        _run_hosts_own("ssh", arguments, "it can only run a command on a node of the job")
    from gpulayer.runners.slurm_job.srun import srun

    if "-f" in login.options and os.fork():
        return 0
    step = ["--overlap", "--quiet", "--export=ALL", "--nodes=1", "--ntasks=1", f"--nodelist={login.host}"]
    step += [f"--gpus-per-node={job.resources()[2]}", "--gpu-bind=none"]
    if {"-n", "-f"} & login.options.keys():
        step.append("--input=none")
    ENV.pop("SLURM_LABELIO", None)
    shell = [shutil.which("bash") or "/bin/sh", *(["-c", " ".join(login.command)] if login.command else [])]
    return srun([*step, "/usr/bin/env", *(word for name in _OF_A_TASK for word in ("-u", f"SLURM_{name}")), *shell])


def _is_own_user(user: str) -> bool:
    import pwd  # a client on Windows imports this module for `login_of`

    with suppress(KeyError):
        return user in ("", ENV.get("USER")) or user == pwd.getpwuid(os.getuid()).pw_name
    return False


def _run_hosts_own(name: str, arguments: list[str], limit: str) -> NoReturn:
    # This also passes over the wrappers of a job that has submitted this one.
    others = (each for each in os.get_exec_path() if os.path.basename(each) != job.COMMANDS_DIRECTORY)
    if (program := shutil.which(name, path=":".join(others))) is None:
        raise CommandError(f"this host has no {name}, and the job's {name} cannot do this: {limit}")
    for each in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(each, signal.SIG_DFL)
    os.execv(program, [name, *arguments])


def pdsh(arguments: list[str]) -> int:
    """Run on all hosts at once, whatever the fan-out."""
    try:
        options, command = getopt.getopt(arguments, _PDSH_OPTIONS)
    except getopt.GetoptError as error:
        _run_hosts_own("pdsh", arguments, error.msg)
    hosts = _chosen_hosts(options)
    if not command or not hosts or not set(hosts) <= set(job.node_names()):
        _run_hosts_own("pdsh", arguments, f"it needs a command, and hosts among {','.join(job.node_names()):.200}")
    flags = dict(options)
    codes = _run_on_each(hosts, command, has_labels="-N" not in flags)
    for host, code in zip(hosts, codes):
        if code:
            print(f"pdsh: {host}: exited with code {code}", file=sys.stderr)
    return max(codes) if "-S" in flags else 0


def _chosen_hosts(options: list[tuple[str, str]]) -> list[str]:
    """Return the hosts of -w, or else those in the file $WCOLL, without those of -x."""
    excluded = _hosts([value for name, value in options if name == "-x"])
    listed = [value for name, value in options if name == "-w"] or [f"^{ENV.get('WCOLL', os.devnull)}"]
    return [each for each in _hosts(listed) if each not in excluded]


def _run_on_each(hosts: list[str], command: list[str], *, has_labels: bool) -> list[int]:
    """Run the job's own ssh for each host, relay their output line by line, and return their exit codes."""
    children = []
    threads = []
    writing = threading.Lock()

    def relay(source: IO[bytes], target: int, label: bytes) -> None:
        with source, suppress(OSError):
            while line := source.readline(_LINE_BYTES_MAX):
                with writing:
                    outputs.write_all(target, label + line.rstrip(b"\n") + b"\n")

    for place, host in enumerate(hosts):
        own_ssh = [f"{job.home()}/{job.COMMANDS_DIRECTORY}/ssh", "-n", host, "--", _filled(command, host, place)]
        children.append(child := subprocess.Popen(own_ssh, stdout=subprocess.PIPE, stderr=subprocess.PIPE))
        label = f"{host}: ".encode() if has_labels else b""
        for source, target in ((child.stdout, 1), (child.stderr, 2)):
            threads.append(threading.Thread(target=relay, args=(source, target, label)))
            threads[-1].start()
    for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, lambda *_: [child.terminate() for child in children])  # type: ignore[func-returns-value]
    codes = [code if (code := child.wait()) >= 0 else 128 - code for child in children]
    for thread in threads:
        thread.join()
    return codes


def _hosts(lists: list[str]) -> list[str]:
    """Expand lists of hosts. `^FILE` reads one."""
    hosts = []
    for text in lists:
        if text.startswith("^"):
            with open(text[1:]) as file:
                hosts += hostlist.expand(file.read())
        else:
            hosts += hostlist.expand(text)
    return list(dict.fromkeys(hosts))


def _filled(command: list[str], host: str, place: int) -> str:
    values = {"%h": host, "%n": str(place), "%u": ENV.get("USER", ""), "%%": "%"}
    return re.sub("%[hnu%]", lambda found: values[found[0]], " ".join(command))
