"""Pin the wording of messages in one snapshot file, wording.txt.

Tests assert codes and fields themselves, and pass user-facing text to `pin`. After changing a message, run the affected
tests with `--rewrite-wording` and review the diff of the snapshot.
"""

import fcntl
import functools
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

SNAPSHOT = Path(__file__).with_name("wording.txt")
REWRITE_FLAG = "--rewrite-wording"
_BASE_DIRECTORY = pytest.StashKey[Path]()
_NUMBER = re.compile(r"\d+(\.\d+)?")

Snapshot = dict[str, list[str]]


def parse(text: str) -> Snapshot:
    """Return the pinned texts by test id. `##` starts a test, `>` starts a text and `|` continues it."""
    snapshot: Snapshot = {}
    texts: list[str] = []
    for line in text.split("\n"):
        if line.startswith("## "):
            texts = snapshot.setdefault(line[3:], [])
        elif line.startswith(">"):
            texts.append(line[2:])
        elif line.startswith("|"):
            texts[-1] += "\n" + line[2:]
    return snapshot


def render(snapshot: Snapshot) -> str:
    """Return the content of the snapshot file, sorted by test id."""
    lines = []
    for test, texts in sorted(snapshot.items()):
        lines.append(f"## {test}")
        for text in texts:
            lines += [f"{'|' if index else '>'} {line}".rstrip() for index, line in enumerate(text.split("\n"))]
    return "".join(f"{line}\n" for line in lines)


def is_defined(test: str) -> bool:
    """Return whether the function that a test id names still exists."""
    path, *_, name = test.partition("[")[0].split("::")
    return name in _functions_in(SNAPSHOT.parents[1] / path)


@functools.cache
def _functions_in(path: Path) -> frozenset[str]:
    return frozenset(re.findall(r"def (\w+)\(", path.read_text()) if path.exists() else ())


@functools.cache
def _stored() -> Snapshot:
    return parse(SNAPSHOT.read_text(encoding="utf-8"))


@dataclass
class _RunningTest:
    id: str
    is_rewriting: bool
    base_directory: Path
    texts: list[str] = field(default_factory=list)


_running: list[_RunningTest] = []


def pin(text: object, *variable: object, numbers: bool = True) -> None:
    """Assert that `text` equals the next text that the snapshot holds for the running test.

    Each value in `variable` (an id, a port, a pid) and pytest's temporary directories are masked. With `numbers=False`,
    every number is masked too.
    """
    __tracebackhide__ = True
    test = _running[-1]
    masked = str(text)
    for value in sorted(map(str, variable), key=len, reverse=True):
        masked = masked.replace(value, "<*>")
    masked = re.sub(rf"{re.escape(str(test.base_directory))}/[^/\s'\":,;)]+", "<tmp>", masked)
    if not numbers:
        masked = _NUMBER.sub("<n>", masked)
    masked = "".join(c if c == "\n" or c.isprintable() else ascii(c)[1:-1] for c in masked)
    masked = "\n".join(line.rstrip() for line in masked.rstrip().split("\n"))
    index = len(test.texts)
    test.texts.append(masked)
    if not test.is_rewriting:
        pinned = _stored().get(test.id, [])[index : index + 1]
        assert [masked] == pinned, f"the text differs from {SNAPSHOT.name}; to accept it, run with {REWRITE_FLAG}"


def _store(test: _RunningTest) -> None:
    # Several xdist workers may rewrite the file at the same time.
    with SNAPSHOT.open("r+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        snapshot = parse(file.read()) | {test.id: test.texts}
        file.seek(0)
        file.write(render({name: texts for name, texts in snapshot.items() if texts and is_defined(name)}))
        file.truncate()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(REWRITE_FLAG, action="store_true", help=f"store the texts of passing tests in {SNAPSHOT.name}")


@pytest.fixture(scope="session", autouse=True)
def _find_base_directory(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> None:
    pytestconfig.stash[_BASE_DIRECTORY] = tmp_path_factory.getbasetemp()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Collect the texts that a test pins. If the test passes, store them or check that none is missing."""
    test = _RunningTest(item.nodeid, item.config.getoption(REWRITE_FLAG), item.config.stash[_BASE_DIRECTORY])
    _running.append(test)
    try:
        yield
    finally:
        _running.pop()
    if test.texts != _stored().get(test.id, []):
        assert test.is_rewriting, f"{SNAPSHOT.name} holds more texts than this test pins; run with {REWRITE_FLAG}"
        _store(test)
