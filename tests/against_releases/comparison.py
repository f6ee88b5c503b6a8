"""Run a sequence on earlier releases and on a later one, and report each fact that the later one has lost.

Whatever went right in *either* earlier release must go right in the later one. A release that has lost something by
mistake thus sets no new standard.
"""

import json
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tests.against_releases.host import SECONDS_MAX
from tests.compat.release import COMMITS, ROOT, extract
from tests.configs import clean_environment

EARLIER = tuple(COMMITS)[-2:]
# Root and other accounts both become an ordinary account, which may mount file systems in its own namespace.
UNSHARE = (
    *("unshare", "--user", "--map-user=1000", "--map-group=1000", "--keep-caps"),
    *("--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
)
# A step may take this long if it need not succeed. That it fails too early in an earlier release is no false alarm.
BRIEF_SECONDS = 15


@dataclass(frozen=True)
class Change:
    """An intended difference. It can never be a lost file."""

    action: str
    fact: str
    """A pattern for the fact that a step with this action may lose."""
    release_note: str
    """Words from the entry of CHANGELOG.md that announces it."""


CHANGES = ()


@dataclass(frozen=True)
class Record:
    facts: frozenset
    transcript: list


def can_make_hosts():
    return subprocess.run([*UNSHARE, "ip", "link", "set", "lo", "up"], capture_output=True, check=False).returncode == 0


@contextmanager
def user_of(release):
    """Provide a function that takes a sequence's steps with a release, or for None with this code."""
    source = ROOT if release is None else extract(release).directory
    env = clean_environment() | {"PYTHONPATH": f"{source}:{ROOT}"}
    env["PATH"] += ":/usr/sbin:/sbin"
    with tempfile.TemporaryDirectory(prefix="r") as root:
        command = [*UNSHARE, sys.executable, "-P", "-m", "tests.against_releases.user", root]
        process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        def take(steps, patiences):
            print(json.dumps({"steps": steps, "patiences": patiences}), file=process.stdin, flush=True)
            line = process.stdout.readline()
            assert line, f"the host of {release or 'this code'} has failed; see its standard error"
            answer = json.loads(line)
            return Record(frozenset(answer["facts"]), answer["transcript"])

        with process:
            try:
                yield take
            except BaseException:
                process.kill()
                raise


def step_of(fact):
    """Return the number of the step that a fact is about, or None if it is about a file."""
    number = fact.partition(":")[0]
    return int(number) if number.isdigit() else None


def is_intended(fact, steps):
    if (number := step_of(fact)) is None or number > len(steps):
        return False
    action, _ = steps[number - 1]
    return any(change.action == action and re.search(change.fact, fact) for change in CHANGES)


def patiences_after(records, steps):
    """Wait long only where a failure would be reported, which is not the case if every earlier release has failed."""
    failed = [{number for number, line in _lines_by_step(record) if line.startswith("NO: ")} for record in records]
    always_failed = set.intersection(*failed)
    return [BRIEF_SECONDS if number in always_failed else SECONDS_MAX for number in range(1, len(steps) + 2)]


def _lines_by_step(record):
    number = 0
    for line in record.transcript:
        number += line.startswith("=== ")
        yield number, line


@contextmanager
def comparison(earlier=EARLIER, later=None):
    """Provide a function that returns the facts that `later` loses in a sequence, and the records by release."""
    with ExitStack() as stack:
        users = {release: stack.enter_context(user_of(release)) for release in (*earlier, later)}
        threads = stack.enter_context(ThreadPoolExecutor())

        def compare(steps):
            brief = [BRIEF_SECONDS] * (len(steps) + 1)
            records = dict(zip(earlier, threads.map(lambda each: users[each](steps, brief), earlier), strict=True))
            expected = frozenset().union(*(record.facts for record in records.values()))
            records[later] = users[later](steps, patiences_after(records.values(), steps))
            lost = sorted(fact for fact in expected - records[later].facts if not is_intended(fact, steps))
            return lost, records

        yield compare


def report(lost, records):
    """Describe the lost facts, with all that has happened in the later release."""
    *earlier, later = records
    lines = [f"lost: {fact} (as in {', '.join(r for r in earlier if fact in records[r].facts)})" for fact in lost]
    return "\n".join([*records[later].transcript, "", *lines])
