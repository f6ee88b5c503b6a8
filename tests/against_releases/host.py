"""One host with a small disk, made of the namespaces that this process is in (comparison.py creates them).

It has its own processes, loopback, /dev/shm and boot id, so a reboot really clears them. This module imports whichever
release is on the path, and therefore nothing of the tests' other tools. Daemons and commands are forks of this process,
because the imports would cost more than all the rest.
"""

import ctypes
import http.client
import importlib
import json
import os
import pkgutil
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import uuid
from contextlib import closing, suppress
from pathlib import Path

MIB = 2**20
SECONDS_MAX = 60
DISK_MIB = 200
# With this setting and size, a node makes room when less than ROOM_MIB are free.
ROOM_MIB = 21
CONFIG = """
storage.free_min = "12MiB"
containers.engine = "off"
supervision.cgroups = "off"

[[accelerators]]
kind = "cuda"
model = "Fake"
memory = "24GiB"
count = 3
"""
PRELOADED_PACKAGES = ("gpulayer.cli", "gpulayer.cli.commands", "gpulayer.cli.run", "gpulayer.client")
PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL = 47, 4
CAPABILITY_VERSION_3 = 0x20080522


def wait_until(is_done, seconds):
    """Return whether `is_done` became true in time."""
    begun = time.monotonic()
    while not is_done():
        waited = time.monotonic() - begun
        if waited > seconds:
            return False
        time.sleep(min(max(0.05, waited / 3), 0.5))
    return True


def become_init():
    """Return in a child, while process 1 collects orphans. Its exit ends every process of the namespace."""
    assert os.getpid() == 1, "a power cut would end the processes of the real host"
    if not (child := os.fork()):
        return
    while True:
        pid, status = os.wait()
        if pid == child:
            os._exit(os.waitstatus_to_exitcode(status))


def preload():
    for name in ("gpulayer.node.startup", "cyclopts"):
        importlib.import_module(name)
    for package in map(importlib.import_module, PRELOADED_PACKAGES):
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)


def _mount(*arguments):
    subprocess.run(["mount", *map(str, arguments)], check=True)


def _drop_capabilities():
    """The daemon must obey the modes of files, as an ordinary user's does."""
    libc = ctypes.CDLL(None)
    libc.prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0)
    libc.capset((ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)())


def _empty(directory):
    for path in directory.iterdir():
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()


class Host:
    def __init__(self, root):
        self.root = root
        self.home, self.disk, self.tmp = (root / name for name in ("home", "disk", "tmp"))
        self.data_dir = self.disk / "data"
        self._daemon = None
        _mount("-t", "tmpfs", "tmpfs", root)
        for directory in (self.home, self.disk, self.tmp, root / "bin"):
            directory.mkdir()
        _mount("-t", "tmpfs", "tmpfs", "/dev/shm")
        (root / "boot_id").write_text(f"{uuid.uuid4()}\n")
        _mount("--bind", root / "boot_id", "/proc/sys/kernel/random/boot_id")
        (root / "passwd").write_text(f"ann:x:{os.getuid()}:{os.getgid()}::{self.home}:/bin/sh\n")
        _mount("--bind", root / "passwd", "/etc/passwd")
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

        # The daemon asks systemctl whether its stop is part of a shutdown.
        (root / "bin/systemctl").write_text(f"#!/bin/sh\ncat {root}/system-state\n")
        (root / "bin/systemctl").chmod(0o755)
        (root / "bin/python").symlink_to(Path(sys.executable).resolve())
        (root / "gpulayer.toml").write_text(CONFIG)
        os.environ.update(HOME=str(self.home), TMPDIR=str(self.tmp), GPULAYER_DATA_DIR=str(self.data_dir))
        os.environ["PATH"] = f"{root}/bin:{os.environ['PATH']}"
        tempfile.tempdir = None

    def install(self):
        """Begin again with an empty disk and an empty home."""
        self.cut_power()
        if self.disk.is_mount():
            subprocess.run(["umount", self.disk], check=True)
        _mount("-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", self.disk)
        _empty(self.home)
        (self.root / "daemon.log").write_text("")
        self.boot()

    # Commands

    def _fork(self, arguments, output, cwd, **variables):
        if pid := os.fork():
            return pid
        code = 70
        try:
            os.setsid()
            _drop_capabilities()
            os.chdir(cwd)
            os.environ.update(variables, PWD=str(cwd))
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            sys.argv = ["gpulayer", *map(str, arguments)]
            code = importlib.import_module("gpulayer.cli.app").main()
        except BaseException:  # noqa: BLE001  # a fork must not return into the steps
            traceback.print_exc()
        finally:
            os._exit(code)

    def _end(self, pid, seconds):
        """Return the exit code of a child, which is killed if it takes longer."""
        codes = []

        def has_ended():
            found, status = os.waitpid(pid, os.WNOHANG)
            codes.extend([os.waitstatus_to_exitcode(status)] if found else [])
            return codes

        if wait_until(has_ended, seconds):
            return codes[0]
        os.kill(pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    def gpulayer(self, *arguments, cwd=None, seconds=SECONDS_MAX):
        """Run a command, and return its exit code and its output."""
        with tempfile.TemporaryFile(dir=self.root) as output:
            code = self._end(self._fork(arguments, output, cwd or self.home), seconds)
            output.seek(0)
            return code, output.read().decode(errors="replace")

    def get(self, path):
        """Return the JSON of a successful response, or None."""
        with suppress(OSError, http.client.HTTPException), closing(http.client.HTTPConnection("localhost")) as link:
            link.sock = socket.socket(socket.AF_UNIX)
            link.sock.settimeout(SECONDS_MAX)
            link.sock.connect(str(self.data_dir / "gpulayer.sock"))
            link.request("GET", path)
            response = link.getresponse()
            return json.load(response) if response.status == 200 else None
        return None

    # Events

    def start_daemon(self):
        (self.root / "system-state").write_text("running\n")
        arguments = "up", "--name", "gpu1", "--config", self.root / "gpulayer.toml"
        with open(self.root / "daemon.log", "ab") as log:
            self._daemon = self._fork(arguments, log, self.home, NOTIFY_SOCKET=str(self.root / "notify"))
        assert wait_until(lambda: self.get("/v1/jobs"), SECONDS_MAX), (self.root / "daemon.log").read_text()

    def stop_daemon(self):
        os.kill(self._daemon, signal.SIGTERM)
        self._end(self._daemon, SECONDS_MAX)
        self._daemon = None

    def shut_down(self):
        (self.root / "system-state").write_text("stopping\n")
        self.stop_daemon()
        self.cut_power()

    def cut_power(self):
        def others():
            return {int(name) for name in os.listdir("/proc") if name.isdigit()} - {1, os.getpid()}

        def kill_all():
            # They stop first, so that none records the end of another.
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in others():
                    with suppress(ProcessLookupError):
                        os.kill(pid, number)
            if self._daemon is not None:
                os.waitpid(self._daemon, 0)
                self._daemon = None
            return not others()

        assert wait_until(kill_all, SECONDS_MAX), others()

    def boot(self):
        (self.root / "boot_id").write_text(f"{uuid.uuid4()}\n")
        _empty(Path("/dev/shm"))
        _empty(self.tmp)
        self.start_daemon()

    @property
    def free_mib(self):
        return shutil.disk_usage(self.disk).free / MIB
