"""Record what a user sees of a part of the CLI, case by case, on a clock that only the test advances.

A test file adopts the fixture with `shown = transcripts.shown`, and compares `shown.text` with `shown.snapshot`. After
a change, run the file with `--snapshot-update`, and read the difference in __snapshots__ as a user would.

    === a case's title
    1| a line on stdout
    2| a line on stderr
    -> a request to the daemon
    returns 0
"""

import io
import sys
import threading
import time
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from types import SimpleNamespace

import pytest
from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode

from gpulayer.model.errors import GpulayerError
from tests.core.views.example_reasons import NOW


class TextFile(SingleFileSnapshotExtension):
    file_extension = "txt"
    _write_mode = WriteMode.TEXT


class Clock:
    """Replaces the modules `time` and `threading`. The time zone is UTC, and a thread runs only in `run_thread`."""

    gmtime = staticmethod(time.gmtime)
    strftime = staticmethod(time.strftime)
    Lock = staticmethod(threading.Lock)

    def __init__(self):
        self.seconds = 0.0
        self._threads = []
        self._steps = []

    def time(self):
        return NOW + self.seconds

    def monotonic(self):
        return 1000 + self.seconds

    def localtime(self, at_utc):
        return time.struct_time((*time.gmtime(at_utc), "UTC", 0))

    def sleep(self, seconds):
        self.seconds = round(self.seconds + seconds, 6)
        assert self.seconds < 10_000, "the wait does not end"
        while self._steps and self._steps[0][0] <= self.seconds:
            self._steps.pop(0)[1]()

    def Thread(self, target, **_):
        return SimpleNamespace(start=lambda: self._threads.append(target))

    def Event(self):
        event = threading.Event()

        def wait(seconds):
            self.sleep(seconds)
            return event.is_set()

        return SimpleNamespace(set=event.set, is_set=event.is_set, wait=wait)

    def run_thread(self, steps):
        """Run the latest thread to its end. `steps` has what the main thread does meanwhile, by the second."""
        self._steps = sorted(steps.items())
        self._threads.pop()()


class InTurn:
    """Responses to successive requests. The last one is repeated."""

    def __init__(self, *responses):
        self._responses = list(responses)

    def __call__(self, *_, **__):
        return self._responses.pop(0) if len(self._responses) > 1 else self._responses[0]


def stream_of(*items):
    """Return a response that yields these items, and raises any exception among them."""

    def stream(*_, **__):
        for item in items:
            if isinstance(item, BaseException):
                raise item
            yield item

    return stream


class _Sink(io.RawIOBase):
    def __init__(self, write, is_terminal):
        self._write = write
        self._is_terminal = is_terminal

    def writable(self):
        return True

    def isatty(self):
        return self._is_terminal

    def write(self, content):
        self._write(bytes(content).decode())
        return len(content)


class Transcript:
    def __init__(self, snapshot, monkeypatch):
        self.snapshot = snapshot.use_extension(TextFile)
        self.clock = Clock()
        self._monkeypatch = monkeypatch
        self._parts = []
        self._open_label = None

    @property
    def text(self):
        return "".join(self._parts)

    def remark(self, text):
        self._parts.append(("\n" if self._open_label else "") + text + "\n")
        self._open_label = None

    def returns(self, value):
        self.remark(f"returns {value!r}")

    def lines(self, lines):
        for line in lines:
            self.remark(f"   {line}")

    @contextmanager
    def case(self, title, *, columns=None):
        """Record the output and any error for the user. With `columns`, both streams are terminals of that width."""
        self.remark(f"\n=== {title}" if self._parts else f"=== {title}")
        self.clock.seconds = 0.0
        self._monkeypatch.setenv("COLUMNS", str(columns or 80))
        with redirect_stdout(self._stream("1|", columns)), redirect_stderr(self._stream("2|", columns)):
            try:
                yield
            except GpulayerError as error:
                field = f" (field {error.field})" if error.field else ""
                self.remark(f"raises {type(error).__name__}{field}: {error.message}")
                if error.hint:
                    self.remark(f"  hint: {error.hint}")

    def handle(self, attributes=None, *, quiet=(), **responses):
        """Return a client or a job with these responses. Its requests are recorded, except those named in `quiet`."""
        methods = {name: self._method(name, each, name in quiet) for name, each in responses.items()}
        return SimpleNamespace(**(attributes or {}), **methods)

    def _method(self, name, response, is_quiet):
        def request(*arguments, **options):
            if not is_quiet:
                written = [*map(repr, arguments), *(f"{key}={value!r}" for key, value in options.items())]
                self.remark(f"-> {name}({', '.join(written)})")
            found = response(*arguments, **options) if callable(response) else response
            if isinstance(found, BaseException):
                raise found
            return found

        return request

    def _stream(self, label, columns):
        def write(text):
            if self._open_label not in (None, label):
                self.remark("(the line above is unfinished)")
            start = f"{label} [{self.clock.seconds:g}s] " if self.clock.seconds else f"{label} "
            visible = text.replace("\x1b", "␛").replace("\r\n", "␍\n").replace("\r", "␍\n")
            for line in visible.splitlines(keepends=True):
                self._parts.append(line if self._open_label else start + line)
                self._open_label = None if line.endswith("\n") else label

        return io.TextIOWrapper(_Sink(write, columns is not None), encoding="utf-8", write_through=True)


@pytest.fixture
def shown(snapshot, monkeypatch):
    """The clock applies to the CLI's modules that the test file has imported."""
    transcript = Transcript(snapshot, monkeypatch)
    for name, module in list(sys.modules.items()):
        if name.startswith(("gpulayer.cli.", "gpulayer.optional.")) and vars(module).get("time") is time:
            monkeypatch.setattr(module, "time", transcript.clock)
        if name.endswith(("cli.jobs.progress", "cli.jobs.arrays", "cli.serving.steps")):
            monkeypatch.setattr(module, "threading", transcript.clock)
    return transcript
