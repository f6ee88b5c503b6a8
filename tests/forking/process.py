"""Start `python -m gpulayer…` by a fork of server.py, which has done the imports already.

After `enable`, subprocess.Popen does so by itself, also in the forked processes. The result is a real process with its
own pid, arguments, environment, session and descriptors. It differs from a real start in its parent, the process group
that it inherits, its memory use, and the modules that are loaded. A test of one of those has the marker `real_start`.

Any command that a fork cannot reproduce starts in the ordinary way, and starts.py counts it.
"""

import inspect
import json
import os
import pickle
import re
import resource
import select
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.forking import starts

ROOT = Path(__file__).parents[2]
# The first response waits for the server's imports, which compete with those of every other worker.
RESPONSE_SECONDS_MAX = 300
MESSAGE_BYTES_MAX = 128 * 1024
# The server reserves this much for the arguments, and as much for the environment.
TEXT_BYTES_MAX = 32 * 1024
# The interpreter or an import reads these, so they must have the server's values.
READ_AT_START = re.compile(r"PYTHON(?!UNBUFFERED|DONTWRITEBYTECODE).*|LD_PRELOAD|LANG|LC_.*")
# It gives a command a session whose terminal is the standard input, which a fork can do by itself.
WITH_TERMINAL = ("setsid", "--ctty")
UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "uid", "gid", "gids")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)
NAMESPACES = ("net", "mnt")
# These switch to a job's account, which may be unable to read Python's files. A fork would hide a late import.
ACCOUNT_HELPERS = (
    "gpulayer.api.remote.result_reader",
    "gpulayer.api.sessions.account_copy",
    "gpulayer.runtime.process.account_child",
    "gpulayer.runtime.process.child_server",
    "gpulayer.runtime.process.code_child",
)
ROOT_TEST_VARIABLE = "IN_ROOT_TEST"
LENT_VARIABLE = "LENT_FORK_SERVER"
_IMPORTED_NAMES = sys.stdlib_module_names | {"gpulayer"}
_WRAPPERS = set()
_SCRIPTS = set()
LIBRARIES = set()
"""The values of LD_PRELOAD that get a server of their own. A fork calls the library's `read_environment`."""
_SIGNATURE = inspect.signature(subprocess.Popen._execute_child)


class Unforkable(Exception):
    """The command must really be started. The argument is one of the causes in starts.py."""


class Request(NamedTuple):
    wrapper: tuple[str, ...]
    command: list[str]
    env: dict[str, str]
    cwd: str
    descriptors: list[int]
    """The number in the new process of each descriptor that is sent along. Those of its NAMESPACES follow."""
    has_own_session: bool
    has_own_group: bool
    has_terminal: bool
    umask: int
    limits: dict[int, tuple[int, int]]


def in_namespaces(wrapper, command):
    """Return the whole command line. `wrapper` must do nothing but prepare a network or mount namespace, and exec."""
    _WRAPPERS.add(tuple(wrapper))
    return [*wrapper, *command]


def with_constants(assignments):
    """Return gpulayer's command with other constants. No module may copy one of them when it is imported."""
    script = f"{assignments}\nimport gpulayer.__main__"
    _SCRIPTS.add(script)
    return [sys.executable, "-c", script]


@contextmanager
def _namespaces_of(wrapper):
    """Provide the descriptors of the command's namespaces. A wrapper runs a shell in its place to make them."""
    with ExitStack() as stack:
        holder = "thread-self"
        if wrapper:
            waiting = [*wrapper, "/bin/sh", "-c", "echo; read line"]
            shell = stack.enter_context(subprocess.Popen(waiting, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert shell.stdout.readline(), f"{wrapper} failed"
            holder = shell.pid
        yield [stack.enter_context(open(f"/proc/{holder}/ns/{name}", "rb")).fileno() for name in NAMESPACES]


class Conditions(NamedTuple):
    """What a fork takes from the server, and a real child from the calling thread."""

    process_state: list[str]
    variables: dict[str, str]


def start_conditions(env):
    status = Path("/proc/thread-self/status").read_text()
    variables = {name: value for name, value in env.items() if value and READ_AT_START.fullmatch(name)}
    if variables.get("PYTHONPATH") == str(ROOT):  # the server has imported from there too
        del variables["PYTHONPATH"]
    return Conditions(re.findall(r"^(?:Uid|Gid|SigBlk|SigIgn):.*", status, re.MULTILINE), variables)


class Server(NamedTuple):
    address: str
    conditions: Conditions


def enable(find_server, journal):
    """`find_server` returns the Server for an environment, or raises Unforkable. `journal` is for starts.py."""
    ForkingPopen.find_server = staticmethod(find_server)
    ForkingPopen.journal = journal
    subprocess.Popen = ForkingPopen


def lend_server():
    """Return the variables with which a test's own program can call `use_lent_server`."""
    if subprocess.Popen is not ForkingPopen:
        return {}
    try:
        server = ForkingPopen.find_server(os.environ)
    except Unforkable:
        return {}
    return {LENT_VARIABLE: json.dumps([*server, str(ForkingPopen.journal)])}


def use_lent_server():
    """Fork gpulayer's commands in this program too, if the test that has started it has lent its server."""
    if lent := os.environ.pop(LENT_VARIABLE, None):
        address, conditions, journal = json.loads(lent)
        enable(lambda _: Server(address, Conditions(*conditions)), journal)


class ForkingPopen(subprocess.Popen):
    """The server is the parent. It announces the exit, and reaps the process only after we have seen that."""

    _link = None

    def _execute_child(self, *arguments):
        given = _SIGNATURE.bind(self, *arguments).arguments
        words = _words_of(given)
        if not _starts_gpulayer(words):
            return super()._execute_child(*arguments)
        try:
            request = _request_for(words, given)
            server = self.find_server(request.env)
            _require_same(server.conditions, start_conditions(request.env))
        except Unforkable as cause:
            starts.record(self.journal, cause)
            return super()._execute_child(*arguments)
        starts.record(self.journal, starts.FORKED)

        streams = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        sent = [number if fd == -1 else fd for number, fd in enumerate(streams)]
        self._link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.settimeout(RESPONSE_SECONDS_MAX)
        with _namespaces_of(request.wrapper) as namespaces:
            self._link.connect(server.address)
            socket.send_fds(self._link, [pickle.dumps(request)], [*sent, *given["pass_fds"], *namespaces])
        self.pid = self._receive()
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(given[name] for name in pipes))

    def _try_wait(self, flags):
        if self._link is None:
            return super()._try_wait(flags)
        # Ask the kernel, because the server may not have noticed the exit yet.
        if flags & os.WNOHANG and not _has_ended(self.pid):
            return 0, 0
        watch = select.poll()
        watch.register(self._link, select.POLLIN)
        watch.poll()
        with self._link:
            self._receive()
            self._link.send(b"reap")
            return self.pid, self._receive()

    def _internal_poll(self, *arguments, **options):
        if self._link is None:
            return super()._internal_poll(*arguments, **options)
        is_watched = self.returncode is None and self._link.fileno() >= 0  # the garbage collector may have closed it
        if is_watched and self._waitpid_lock.acquire(blocking=False):
            try:
                if self.returncode is None and _has_ended(self.pid):
                    self._handle_exitstatus(self._try_wait(0)[1])
            finally:
                self._waitpid_lock.release()
        return self.returncode

    def _receive(self):
        if not (message := self._link.recv(32)):
            raise ChildProcessError("the fork server has ended")
        return int(message)


def _has_ended(pid):
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            return file.read().rpartition(b") ")[2].startswith(b"Z")
    except FileNotFoundError, ProcessLookupError:
        return True


def _words_of(given):
    is_list = not given["shell"] and isinstance(given["args"], list | tuple)
    return [os.fsdecode(each) for each in given["args"]] if is_list else []


def _starts_gpulayer(words):
    is_launcher = bool(words) and os.path.basename(words[0]) == "gpulayer"
    return is_launcher or any(_is_entry_point(*pair) for pair in pairwise(words))


def _is_entry_point(option, value):
    is_module = option == "-m" and value.partition(".")[0] == "gpulayer"
    return is_module or (option == "-c" and value in _SCRIPTS)


def _require_same(of_server, of_caller):
    if of_server.process_state != of_caller.process_state:
        raise Unforkable(starts.OTHER_PROCESS_STATE)
    # The product's helpers get few variables. Without this one, any seed is right, and so is the server's.
    any_seed = {name: value for name, value in of_server.variables.items() if name == "PYTHONHASHSEED"}
    if of_server.variables != any_seed | of_caller.variables:
        raise Unforkable(starts.OTHER_VARIABLES)


def _split(words):
    """Return the wrapper and the interpreter's command line."""
    if sys.executable not in words:
        raise Unforkable(starts.OTHER_PROGRAM)
    wrapper = tuple(words[: words.index(sys.executable)])
    command = words[len(wrapper) :]
    if wrapper not in ((), WITH_TERMINAL, *_WRAPPERS):
        raise Unforkable(starts.OTHER_PROGRAM)
    entry_point = command[2:4] if command[1:3] == ["-P", "-m"] else command[1:3]
    if len(entry_point) < 2 or not _is_entry_point(*entry_point):
        raise Unforkable(starts.OTHER_OPTIONS)
    if entry_point[1] in ACCOUNT_HELPERS and os.environ.get(ROOT_TEST_VARIABLE):
        raise Unforkable(starts.ACCOUNT_HELPER)
    return wrapper, command


def _request_for(words, given):
    """Raise Unforkable unless a fork can reproduce the call."""
    wrapper, command = _split(words)
    has_other_options = any(given[name] is not None for name in UNSUPPORTED_OPTIONS)
    if has_other_options or given["umask"] != -1 or given["process_group"] > 0 or not given["close_fds"]:
        raise Unforkable(starts.OTHER_OPTIONS)
    has_terminal = wrapper == WITH_TERMINAL
    if has_terminal and (given["start_new_session"] or given["process_group"] == 0):
        raise Unforkable(starts.OTHER_OPTIONS)  # as the leader of a group, setsid would fork
    variables = os.environ if given["env"] is None else given["env"]
    env = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
    if len(ascii((command, env))) > TEXT_BYTES_MAX:
        raise Unforkable(starts.OTHER_OPTIONS)
    try:
        cwd = os.path.abspath(given["cwd"] or ".")
        if command[1] != "-P" and _shadows_a_module(cwd):
            raise Unforkable(starts.OTHER_DIRECTORY)
    except OSError:
        raise Unforkable(starts.OTHER_DIRECTORY) from None
    return Request(
        wrapper=() if has_terminal else wrapper,
        command=command,
        env=env,
        cwd=cwd,
        descriptors=[0, 1, 2, *given["pass_fds"]],
        has_own_session=given["start_new_session"] or has_terminal,
        has_own_group=given["process_group"] == 0,
        has_terminal=has_terminal,
        umask=int(re.search(r"Umask:\s*(\d+)", Path("/proc/self/status").read_text())[1], 8),
        limits={each: resource.getrlimit(each) for each in LIMITS},
    )


def _shadows_a_module(directory):
    """A folder without __init__.py, such as /sys, hides no module."""
    if directory == str(ROOT):
        return False
    entries = [each for each in Path(directory).iterdir() if each.stem in _IMPORTED_NAMES]
    return any(each.suffix == ".py" or (each / "__init__.py").exists() for each in entries)
