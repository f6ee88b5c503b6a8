"""Start `python -m gpulayer…` by a fork of server.py, which has done the imports already.

After `enable`, subprocess.Popen does so by itself, also in the forked processes. The result is a real process with its
own pid, arguments, environment, session and descriptors. It differs from a real start in its parent, the process group
that it inherits, its memory use, and the modules that are loaded. A test of one of those has the marker `real_start`.

Any command that a fork cannot reproduce starts in the ordinary way.
"""

import inspect
import os
import pickle
import re
import resource
import select
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
MESSAGE_BYTES_MAX = 128 * 1024
# The server reserves this much for the arguments, and as much for the environment.
TEXT_BYTES_MAX = 32 * 1024
# The interpreter or an import reads these, so they must have the server's values.
READ_AT_START = re.compile(r"PYTHON(?!UNBUFFERED|DONTWRITEBYTECODE).*|LD_PRELOAD|LANG|LC_.*|GPULAYER_FAILPOINTS")
UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "uid", "gid", "gids")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)
NAMESPACES = ("net", "mnt")
_WRAPPERS = set()
_SCRIPTS = set()
LIBRARIES = set()
"""The values of LD_PRELOAD that get a server of their own. A fork calls the library's `read_environment`."""
_SIGNATURE = inspect.signature(subprocess.Popen._execute_child)


class Request(NamedTuple):
    wrapper: tuple[str, ...]
    command: list[str]
    env: dict[str, str]
    cwd: str
    descriptors: list[int]
    """The number in the new process of each descriptor that is sent along. Those of its NAMESPACES follow."""
    has_own_session: bool
    has_own_group: bool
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


def start_conditions(env):
    """Return what a fork takes from the server, and a real child from the calling thread."""
    status = Path("/proc/thread-self/status").read_text()
    variables = {name: value for name, value in env.items() if value and READ_AT_START.fullmatch(name)}
    return re.findall(r"^(?:Uid|Gid|SigBlk|SigIgn):.*", status, re.MULTILINE), variables


class Server(NamedTuple):
    address: str
    conditions: object


def enable(find_server):
    """`find_server` returns the Server for a Request, or None to start the command in the ordinary way."""
    ForkingPopen.find_server = staticmethod(find_server)
    subprocess.Popen = ForkingPopen


class ForkingPopen(subprocess.Popen):
    """The server is the parent. It announces the exit, and reaps the process only after we have seen that."""

    _link = None

    def _execute_child(self, *arguments):
        given = _SIGNATURE.bind(self, *arguments).arguments
        request = _request_for(given)
        server = request and self.find_server(request)
        if not server or server.conditions != start_conditions(request.env):
            return super()._execute_child(*arguments)

        streams = (given["p2cread"], given["c2pwrite"], given["errwrite"])
        sent = [number if fd == -1 else fd for number, fd in enumerate(streams)]
        self._link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.settimeout(60)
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
    except (FileNotFoundError, ProcessLookupError):
        return True


def _request_for(given):
    """Return None unless a fork can reproduce the call."""
    if given["shell"] or not isinstance(given["args"], list | tuple):
        return None
    words = [os.fsdecode(each) for each in given["args"]]
    if sys.executable not in words:
        return None
    wrapper = tuple(words[: words.index(sys.executable)])
    command = words[len(wrapper) :]
    if wrapper and wrapper not in _WRAPPERS:
        return None
    is_module = re.match(r"(-P )?-m gpulayer\b", " ".join(command[1:4]))
    is_script = any(command[1:3] == ["-c", script] for script in _SCRIPTS)
    if not is_module and not is_script:
        return None
    has_other_options = any(given[name] is not None for name in UNSUPPORTED_OPTIONS)
    if has_other_options or given["umask"] != -1 or given["process_group"] > 0 or not given["close_fds"]:
        return None
    variables = os.environ if given["env"] is None else given["env"]
    env = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
    if len(ascii((command, env))) > TEXT_BYTES_MAX:
        return None
    try:
        cwd = os.path.abspath(given["cwd"] or ".")
        if command[1] != "-P" and _shadows_a_module(cwd):
            return None
    except OSError:
        return None
    return Request(
        wrapper=wrapper,
        command=command,
        env=env,
        cwd=cwd,
        descriptors=[0, 1, 2, *given["pass_fds"]],
        has_own_session=given["start_new_session"],
        has_own_group=given["process_group"] == 0,
        umask=int(re.search(r"Umask:\s*(\d+)", Path("/proc/self/status").read_text())[1], 8),
        limits={each: resource.getrlimit(each) for each in LIMITS},
    )


def _shadows_a_module(directory):
    if directory == str(ROOT):
        return False
    modules = [each.stem for each in Path(directory).iterdir() if each.suffix == ".py" or each.is_dir()]
    return any(name == "gpulayer" or name in sys.stdlib_module_names for name in modules)
