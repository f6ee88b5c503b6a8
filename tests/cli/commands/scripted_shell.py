"""Run command lines in this process against scripted responses, and record all that they send and print.

The real parser, client and transport run. Only the connection and the clock are replaced. In a transcript, `$` marks a
command, `>` a request, `!` another program, `1|` stdout and `2|` stderr. After a change, run pytest with
`--snapshot-update`, and read the difference as a user would.

A script maps a request such as `GET /jobs/web` to its response. A key omits `/v1` and the `j-` of a job's id. A key
without a query matches every query. A key such as `! systemctl restart` gives the exit code and the output of the
programs whose command lines begin like that. Other programs succeed silently, and none is really run.
"""

import gc
import getpass
import io
import json
import os
import shlex
import subprocess
import sys
import threading
import time
from functools import cache
from importlib import import_module
from types import SimpleNamespace
from urllib.parse import quote_plus

import pytest
from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode

from gpulayer import __version__
from gpulayer.cli.app import main
from gpulayer.cli.commands import login, sign_in
from gpulayer.cli.connection import Connection
from gpulayer.client.connecting.credential_notices import NOTICES
from gpulayer.client.connecting.transport import Transport
from gpulayer.model.errors import GpulayerError, NotFound
from gpulayer.wire.api.errors import error_to_json, status_of
from tests.core.views.example_reasons import NOW
from tests.house.sources import ROOT, python_files

REQUESTS_MAX = 5000


class TextFile(SingleFileSnapshotExtension):
    file_extension = "txt"
    _write_mode = WriteMode.TEXT


class InTurn:
    """The responses to successive requests. The last one is repeated."""

    def __init__(self, *responses):
        self.responses = responses


class Stream:
    """A streamed response. A number is a pause in seconds, and an exception is raised by the read."""

    def __init__(self, *items):
        self.items = items


class _Exchange:
    """Stands in for one HttpConnection."""

    daemon_version = __version__

    def __init__(self, run):
        self.notices = {}
        self.socket = self
        self._run = run
        self._items = []
        self._timeout = 0.0

    def settimeout(self, seconds):
        self._timeout = seconds

    def request(self, method, path, headers, body=None):
        response = self._run.respond(method, path, body)
        if isinstance(response, GpulayerError):
            self._items = [error_to_json(response)]
            return status_of(response)
        if isinstance(response, BaseException):
            raise response
        self._items = list(response.items) if isinstance(response, Stream) else [response]
        return 200

    def read_all(self, limit):
        return self.read_some()

    def read_some(self):
        if not self._items:
            return b""
        item = self._items.pop(0)
        if isinstance(item, BaseException):
            raise item
        if isinstance(item, int | float):
            self._run.elapsed += min(item, self._timeout)
            if item > self._timeout:
                raise TimeoutError
            return b"\n"
        return item.encode() if isinstance(item, str) else json.dumps(item).encode() + b"\n"

    def close(self):
        pass


class _Output(io.TextIOWrapper):
    def __init__(self, run, number, is_terminal):
        super().__init__(_Bytes(run, number), encoding="utf-8", write_through=True)
        self._is_terminal = is_terminal

    def isatty(self):
        return self._is_terminal


class _Bytes(io.BytesIO):
    def __init__(self, run, number):
        super().__init__()
        self._run = run
        self._number = number

    def write(self, data):
        self._run.printed(self._number, bytes(data).decode())
        return len(data)


def _in_brief(document):
    """A job's status has more than 100 keys, which the tests of the views cover."""
    if isinstance(document, list):
        return [_in_brief(each) for each in document]
    if not isinstance(document, dict) or "submitted_at_utc" not in document:
        return document
    replicas = document.get("replicas")
    shown = [each["index"] for each in replicas] if isinstance(replicas, list) else replicas
    return f"<{document['name']}, {document['state']}, replicas {shown}>"


class _Run:
    """The script, the clock and the transcript of one command."""

    def __init__(self, script):
        self.elapsed = 0.0
        self.thread = threading.current_thread()
        """None once the command has ended."""
        self.unscripted = []
        self._script = script
        self._counts = {}
        self._responses = {}
        self._entries = []

    def respond(self, method, path, body):
        self._entries.append([">", f"{method} {path} {(body or b'').decode()}".strip()])
        assert len(self._entries) < REQUESTS_MAX, "the command does not end"
        key = f"{method} {path.removeprefix('/v1').replace('/j-', '/')}"
        key = key if key in self._script else key.partition("?")[0]
        if key not in self._script:
            self.unscripted.append(key)
            return NotFound(f"{key} is not scripted", hint="")
        response = self._next(key)
        if isinstance(response, dict | list):
            self._responses[json.dumps(response)] = key
        return response

    def run_program(self, command, **options):
        line = shlex.join(command)
        self._entries.append(["!", line])
        key = next((key for key in self._script if f"! {line}".startswith(key)), None)
        outcome = (0, "") if key is None else self._next(key)
        if isinstance(outcome, Exception):
            raise outcome
        return subprocess.CompletedProcess(command, *outcome)

    def _next(self, key):
        response = self._script[key]
        if not isinstance(response, InTurn):
            return response
        turn = self._counts[key] = self._counts.get(key, -1) + 1
        return response.responses[min(turn, len(response.responses) - 1)]

    def printed(self, number, text):
        if text.startswith(("{\n", "[\n")):
            document = json.loads(text)
            key = self._responses.get(json.dumps(document))
            text = f"JSON: the response to {key}\n" if key else f"JSON: {json.dumps(_in_brief(document))}\n"
        mark = f"{number}|"
        if self._entries and self._entries[-1][0] == mark:
            self._entries[-1][1] += text
        elif text:
            self._entries.append([mark, text])

    def lines(self):
        """Repeated requests share a line."""
        counted = []
        for mark, text in self._entries:
            for line in text.removesuffix("\n").split("\n"):
                shown = f"{mark} {line}".replace("\033", "\\e").replace("\r", "\\r").rstrip()
                if mark == ">" and counted and counted[-1][0] == shown:
                    counted[-1][1] += 1
                else:
                    counted.append([shown, 1])
        return [line if count == 1 else f"{line} ({count} times)" for line, count in counted]


@cache
def _import_the_product():
    """Commands import lazily. A module that is first imported during a test could keep one of its stand-ins."""
    for path in python_files("gpulayer"):
        if path.name != "__main__.py":
            import_module(".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"))


class Shell:
    """Collects the transcripts of a test's commands."""

    def __init__(self, directory, snapshot):
        _import_the_product()
        self.directory = directory
        self.script = {}
        """The responses for all commands."""
        self._snapshot = snapshot.use_extension(TextFile)
        self._lines = []
        self._unscripted = []

    def run(self, line, script=None, when="", *, stdin="", terminal=False, env=None):
        """Run `gpulayer LINE`. `script` adds or replaces responses, and `when` describes them in the transcript.

        The command gets only a few fixed variables and those in `env`, where an empty value removes one.
        """
        run = _Run(self.script | (script or {}))
        try:
            with pytest.MonkeyPatch.context() as patch:
                self._set_environment(patch, env or {})
                _set_streams(patch, run, stdin, terminal)
                _set_clock(patch, run)
                _set_daemon(patch, run)
                code = main(shlex.split(line))
        finally:
            run.thread = None
            time.tzset()
        remarks = ", ".join(filter(None, (when, terminal and "on a terminal", stdin and f"input {stdin!r}")))
        self._lines.append(f"$ gpulayer {line}  # {remarks}" if remarks else f"$ gpulayer {line}")
        self._lines += run.lines()
        self._lines += [f"exit {code} after {run.elapsed:.1f}s" if run.elapsed else f"exit {code}", ""]
        self._unscripted += run.unscripted

    def run_with_json(self, line, script=None, when="", **options):
        """Run a command without and with --json."""
        self.run(line, script, when, **options)
        self.run(f"{line} --json", script, when, **options)

    def remark(self, *lines):
        """Add an effect of the last command to the transcript, such as the content of a file."""
        self._lines[-1:] = [*(f"= {line}".rstrip() for line in lines), ""]

    def assert_transcript(self):
        text = "\n".join(self._lines)
        for spelling in (str(self.directory), quote_plus(str(self.directory))):
            text = text.replace(spelling, "/home/alice")
        assert text == self._snapshot
        assert self._unscripted == []

    def _set_environment(self, patch, env):
        for name in list(os.environ):
            patch.delenv(name)
        home = str(self.directory)
        usual = {"HOME": home, "PATH": f"{home}/bin", "GPULAYER_URL": f"unix://{home}/api.sock"}
        usual |= {"TZ": "UTC", "TERM": "xterm", "COLUMNS": "100", "LINES": "30"}
        for name, value in (usual | env).items():
            if value:
                patch.setenv(name, value)
        patch.chdir(home)
        time.tzset()


def _replace(patch, run, module, name, stand_in):
    """Replace a function for the command alone. Other threads, and libraries that keep it, get the real one."""
    real = getattr(module, name)

    def choose(*arguments, **options):
        return (stand_in if threading.current_thread() is run.thread else real)(*arguments, **options)

    patch.setattr(module, name, choose)


def _set_streams(patch, run, stdin, is_terminal):
    typed = io.TextIOWrapper(io.BytesIO(stdin.encode()), encoding="utf-8")
    typed.isatty = lambda: is_terminal
    patch.setattr(sys, "stdin", typed)
    patch.setattr(sys, "stdout", _Output(run, 1, is_terminal))
    patch.setattr(sys, "stderr", _Output(run, 2, is_terminal))
    _replace(patch, run, os, "isatty", lambda descriptor: is_terminal)

    def hidden_prompt(prompt):
        run.printed(2, f"{prompt}\n")
        if not (line := typed.readline()):
            raise EOFError
        return line.removesuffix("\n")

    for module in (getpass, login, sign_in):
        _replace(patch, run, module, "getpass", hidden_prompt)


def _set_clock(patch, run):
    """Time passes only while the command sleeps."""

    def sleep(seconds):
        run.elapsed += seconds

    _replace(patch, run, time, "time", lambda: NOW + run.elapsed)
    _replace(patch, run, time, "monotonic", lambda: 1000.0 + run.elapsed)
    _replace(patch, run, time, "sleep", sleep)


def _set_daemon(patch, run):
    patch.setattr(Transport, "_connected", lambda self: (_Exchange(run), SimpleNamespace(headers={})))
    patch.setattr(Transport, "peer_pid", lambda self: None)
    patch.setattr(Connection, "finds_a_daemon", lambda self: True)
    _replace(patch, run, subprocess, "run", run.run_program)
    # A command changes these three for the rest of its process.
    patch.setattr(Connection, "before_first_use", None)
    patch.setattr(NOTICES, "report", NOTICES.report)
    patch.setattr(gc, "disable", lambda: None)
