"""Give each pytest process a fork server (process.py), from the first command that can use one.

The summary of a run says how many starts were forked (starts.py).
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.forking import process, starts


class Forking:
    def __init__(self):
        self._env = dict(os.environ)
        self._conditions = process.start_conditions(self._env)
        self._is_wanted = False
        self._servers = {}
        """By the preloaded library, which is empty for most commands."""
        self._starting = threading.Lock()
        self._cleanup = ExitStack()
        self._directory = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="fork", dir="/tmp"))
        self._journal = Path(self._directory, "starts")
        self._starts_of_workers = []
        process.enable(self._find_server, self._journal)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._is_wanted = item.get_closest_marker("real_start") is None
        os.environ[process.ROOT_TEST_VARIABLE] = "1" if item.get_closest_marker("root") else ""

    def pytest_sessionfinish(self, session):
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput["starts"] = starts.read(self._journal)

    def pytest_testnodedown(self, node):
        self._starts_of_workers += getattr(node, "workeroutput", {}).get("starts", [])

    def pytest_terminal_summary(self, terminalreporter):
        if found := self._starts_of_workers + starts.read(self._journal):
            terminalreporter.write_line(starts.summary(found))
        if warning := starts.warning(found):
            terminalreporter.write_line(warning, yellow=True, bold=True)

    def pytest_unconfigure(self):
        self._cleanup.close()

    def _find_server(self, env):
        if not self._is_wanted:
            raise process.Unforkable(starts.MARKED)
        preloaded = env.get("LD_PRELOAD")
        library = preloaded if preloaded in process.LIBRARIES else ""
        with self._starting:
            # The server must not inherit what this test has changed, such as an ignored signal.
            if library not in self._servers and process.start_conditions(self._env) == self._conditions:
                self._servers[library] = self._start(library)
        if library not in self._servers:
            raise process.Unforkable(starts.NO_SERVER)
        return self._servers[library]

    def _start(self, library):
        env = self._env | ({"LD_PRELOAD": library} if library else {})
        room = " " * process.TEXT_BYTES_MAX
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"{self._directory}/socket{len(self._servers)}")
            listener.listen()
            started = subprocess.Popen(
                [sys.executable, "-m", "tests.forking.server", str(listener.fileno()), self._journal, room],
                cwd=process.ROOT,
                env=env | {"ROOM": room},
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
            )
            self._cleanup.callback(started.communicate, timeout=60)
            return process.Server(listener.getsockname(), process.start_conditions(env))
