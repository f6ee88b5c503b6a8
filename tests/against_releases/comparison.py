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
from tests.compat.release import COMMITS, LEVELS, ROOT, extract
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
    """An intended difference. It can never be a lost file, for which there is `Trade`."""

    lost: str
    """A pattern for the fact that a step may now lose."""
    error: str
    """A pattern for the message that the step must then print."""
    release_note: str
    """Words from the entry of CHANGELOG.md that announces it."""


@dataclass(frozen=True)
class Trade:
    """An intended difference in what a full disk deletes: a release has kept one file only by deleting another."""

    until: str
    """The last release that chose the other way."""
    lost: str
    """A pattern for the facts that may now be lost."""
    gained: str
    """A pattern for a fact that must hold instead, and does not hold in that release."""
    release_note: str


CHANGES = (
    # A crash-looping replica no longer leaves its own files behind by itself. Seeds 38 and 204 find this.
    Change(
        lost=r"\d+: \w+ needs no help",
        error=r"`gpulayer job stop \S+` tries a new one",
        release_note="by itself only if it has a `--setup` and no files of its own",
    ),
)
TRADES = (
    # A live service's own files come before a batch result. Seed 117416 finds this.
    Trade(
        until="0.6.0",
        lost=r"the file model-\d+ survives|\d+: \w+ can be fetched",
        gained=r"the file note-\w+-\d+ survives",
        release_note="A service's earlier directories stay while it is live",
    ),
)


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


def is_intended(fact, record):
    of_its_step = (line for number, line in _lines_by_step(record) if number == step_of(fact))
    changes = [change for change in CHANGES if re.fullmatch(change.lost, fact)]
    return any(re.search(change.error, line) for line in of_its_step for change in changes)


def without_trades(release, facts, later_facts):
    """Return the facts of an earlier release that the later one must have too."""
    for trade in TRADES:
        has_gained = any(re.fullmatch(trade.gained, fact) for fact in later_facts - facts)
        if has_gained and LEVELS[release] <= LEVELS[trade.until]:
            facts = {fact for fact in facts if not re.fullmatch(trade.lost, fact)}
    return facts


def can_take(release, steps):
    """A release without `--stateful` would have other directories on its disk, and thus delete other files."""
    return LEVELS[release] >= 6 or not any(arguments.get("is_stateful") for _, arguments in steps)


def patiences_after(records, steps):
    """Wait long only where a failure would be reported, which is not the case if every earlier release has failed."""
    failed = [{number for number, line in _lines_by_step(record) if line.startswith("NO: ")} for record in records]
    numbers = range(1, len(steps) + 2)  # the last is for the end
    return [BRIEF_SECONDS if all(number in each for each in failed) else SECONDS_MAX for number in numbers]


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
            able = [release for release in earlier if can_take(release, steps)]
            records = dict(zip(able, threads.map(lambda release: users[release](steps, brief), able), strict=True))
            records[later] = users[later](steps, patiences_after(records.values(), steps))
            owed = [without_trades(release, records[release].facts, records[later].facts) for release in able]
            expected = frozenset().union(*owed)
            lost = sorted(fact for fact in expected - records[later].facts if not is_intended(fact, records[later]))
            return lost, records

        yield compare


def report(lost, records):
    """Describe the lost facts, with all that has happened in the later release."""
    *earlier, later = records
    lines = [f"lost: {fact} (as in {', '.join(r for r in earlier if fact in records[r].facts)})" for fact in lost]
    return "\n".join([*records[later].transcript, "", *lines])
