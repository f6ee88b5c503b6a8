"""Give each pytest process a fork server (process.py), from the first command that can use one."""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack

import pytest

from tests.forking import process


class Forking:
    def __init__(self):
        self._env = dict(os.environ)
        self._conditions = process.start_conditions(self._env)
        self._is_wanted = False
        self._server = None
        self._starting = threading.Lock()
        self._cleanup = ExitStack()
        self._directory = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="fork", dir="/tmp"))
        process.enable(self._find_server)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._is_wanted = item.get_closest_marker("real_start") is None

    def pytest_unconfigure(self):
        self._cleanup.close()

    def _find_server(self):
        if not self._is_wanted:
            return None
        with self._starting:
            # The server must not inherit what this test has changed, such as an ignored signal.
            if self._server is None and process.start_conditions(self._env) == self._conditions:
                self._server = self._start()
        return self._server

    def _start(self):
        room = " " * process.TEXT_BYTES_MAX
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"{self._directory}/socket")
            listener.listen()
            started = subprocess.Popen(
                [sys.executable, "-m", "tests.forking.server", str(listener.fileno()), room],
                cwd=process.ROOT,
                env=self._env | {"ROOM": room},
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
            )
            self._cleanup.callback(started.communicate, timeout=60)
            return process.Server(listener.getsockname(), self._conditions)
