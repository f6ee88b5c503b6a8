"""Record the logs of releases in data/. Do this once for a new release, and never again for an old one.

    python -m tests.compat.stored.record 0.10.0

The release's daemons give a log, a snapshot and a backup (usage.py). Its own tests give thousands of short logs
(capturing.py), of which those are kept that add a kind of command, or a step from line to line in core/cluster.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import cbor2
from msgspec.structs import replace

from gpulayer.core.cluster.access.credentials import key_id
from gpulayer.core.cluster.apply import Rejected, apply, check
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.core.cluster.nodes.feature_levels import rejection
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime import timing
from gpulayer.wire.codec import DecodeError, decode
from tests import host_devices
from tests.compat.release import COMMITS, LEVELS, ROOT, extract
from tests.compat.stored.logs import DATA, REFERENCE, Log, read_logs, text_of
from tests.compat.stored.replay import replayed
from tests.compat.stored.usage import backup_in, log_in, use

LOG_BYTES_MAX = 24_000
SECRET_BYTES = ("secret", "secrets_key", "nonce", "ciphertext")


def logs_of_daemons(version, home):
    use(extract(version), home)
    return [log_in(home / "log"), log_in(home / "snapshot"), backup_in((home / "backup.json").read_text())]


def run_tests(version, home):
    """Run the release's tests of the state machine, and return the file in which they have left their logs."""
    archive = subprocess.check_output(["git", "archive", COMMITS[version]], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=home, check=True)
    shutil.copy(Path(__file__).with_name("capturing.py"), home)
    folders = [each for each in ("tests/core/cluster", "tests/core/automatic") if (home / each).exists()]
    if version == REFERENCE:
        folders = ["tests/core", "tests/sim", *map(str, sorted(home.glob("tests/api/*/test_*_responses.py")))]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "capturing", "-m", "not full and not randomized", *folders]
    subprocess.run(command, cwd=home, env=os.environ | {"CAPTURED_LOGS": str(home / "captured")}, check=True)
    return home / "captured"


def logs_of_tests(captured, level):
    """Yield the captured logs, as a cluster would have them that was founded at `level` or below."""
    with open(captured, "rb") as file:
        while file.peek(1):
            name, snapshot, payloads = cbor2.load(file)
            snapshot = at_most(level, cbor2.loads(snapshot))
            try:
                state = decode(ClusterState, cbor2.dumps(snapshot))
                check(state)
                entries = list(as_a_leader_appends(state, map(cbor2.loads, payloads), level))
            except AssertionError, DecodeError:
                continue  # the test has made a state that no daemon can have
            if entries and rejection(state, level) is None:
                yield Log(name, snapshot=snapshot, entries=entries)


def at_most(level, stored):
    """Lower the level of a stored state, or of a command that founds a cluster or raises its level."""
    field = "level" if stored.get("") == "RaiseFeatureLevel" else "feature_level"
    return stored | {field: level} if stored.get(field, 0) > level else stored


def as_a_leader_appends(state, payloads, level):
    """Yield the entries. One that a leader would refuse becomes a no-op, because later ones refer to indices."""
    for payload in payloads:
        payload["command"] = at_most(level, payload["command"])
        entry = decode(LogEntry, cbor2.dumps(payload))
        applied = None if rejection(entry.command, state.feature_level) else apply(state, entry)
        if applied is None or isinstance(applied.result, Rejected) or applied.result.replayed:
            state = replace(state, index=entry.index, term=entry.term)
            yield [entry.index, entry.term, "noop", None]
        else:
            state = applied.state
            yield [entry.index, entry.term, "command", payload]


def lines_of(log):
    """Return the pairs of lines in core/cluster that a replay executes one after the other."""
    lines = set()

    def follow(frame):
        last = frame.f_lineno

        def note(frame, event, argument):
            nonlocal last
            lines.add((frame.f_code.co_filename, last, last := frame.f_lineno))
            return note

        return note

    sys.settrace(lambda frame, *_: follow(frame) if "core/cluster/" in frame.f_code.co_filename else None)
    try:
        replayed(log, LEVELS[REFERENCE])
    finally:
        sys.settrace(None)
    return lines


def commands_of(log):
    return {payload["command"][""] for _, _, kind, payload in log.entries if kind == "command"}


def size_of(log):
    return len(text_of(log))


def small_first(logs):
    return sorted((log for log in logs if size_of(log) <= LOG_BYTES_MAX), key=size_of)


def adding_lines(candidates, kept, earlier):
    """Return few candidates that have all further lines and commands. Each release needs every command of its own."""
    known = set().union(*map(lines_of, kept + earlier), *map(commands_of, kept))
    offers = [(log, size_of(log), (lines_of(log) | commands_of(log)) - known) for log in small_first(candidates)]
    taken = []
    while offers := [(log, size, news) for log, size, news in offers if news]:
        best, _, added = max(offers, key=lambda offer: len(offer[2]) / offer[1])
        taken.append(best)
        offers = [(log, size, news - added) for log, size, news in offers]
    return taken


def without_keys(value, numbers, name=""):
    """Replace each key, certificate and sealed secret with a number. Equal values get the same one from `numbers`."""
    if isinstance(value, dict):
        return {key: without_keys(item, numbers, key) for key, item in value.items()}
    if isinstance(value, list):
        return [without_keys(item, numbers, name) for item in value]
    if isinstance(value, bytes) and value and name in SECRET_BYTES:
        return numbers.setdefault(value, len(numbers)).to_bytes(len(value), "big")
    if isinstance(value, str) and "-----BEGIN" in value:
        return f"pem {numbers.setdefault(value, len(numbers))}"
    return value


def with_matching_ids(text):
    """Give each replaced gossip key the id that belongs to it, because `apply` would refuse the key otherwise."""
    for id, secret in set(re.findall(r'"id":(\d+),"secret":{"\$hex":"(\w+)"}', text)):
        text = re.sub(rf"\b{id}\b", str(key_id(bytes.fromhex(secret))), text)
    return text


def text_without_keys(logs):
    numbers = {}
    for log in logs:
        log.snapshot, log.entries = without_keys([log.snapshot, log.entries], numbers)
    return with_matching_ids("".join(map(text_of, logs)))


def write(version, of_daemons, captured, home):
    level = LEVELS[version]
    earlier = [log for each in COMMITS if LEVELS[each] < level for log in read_logs(each)]
    of_tests = list(logs_of_tests(captured, level))
    logs = of_daemons + adding_lines(of_tests, of_daemons, earlier)

    text = text_without_keys(logs)
    for path, neutral in ((sys.executable, "/usr/bin/python3"), (ROOT, "/srv/gpulayer"), (home, "/srv")):
        text = text.replace(str(path), neutral)
    (DATA / f"{version}.jsonl").write_text(text)


def main():
    os.environ |= {timing.VARIABLE: timing.STABLE, "GPULAYER_CONTAINER_ENGINE": "off"}
    host_devices.hide()
    for version in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as directory:
            home = Path(directory)
            write(version, logs_of_daemons(version, home), run_tests(version, home), home)


if __name__ == "__main__":
    main()
