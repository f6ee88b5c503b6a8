"""Read and write the recorded logs in data/, which has one file for each release.

Each line is JSON. An object begins a log, and the arrays after it are its entries: [index, term, kind, payload].
Snapshots and payloads are the release's own CBOR, value for value, except for the keys that record.py replaces.
"""

import json
from dataclasses import dataclass, field
from pathlib import Path

DATA = Path(__file__).parent / "data"
REFERENCE = "0.10.0"
"""The last release that has added gates to `apply`. It has the rules of all earlier ones, and is the reference."""


@dataclass
class Log:
    name: str
    snapshot: dict | None = None
    """The state before the first entry."""
    backup: dict | None = None
    """If the snapshot is from a backup: that document, without the state and its checksum."""
    entries: list = field(default_factory=list)


def read_logs(version):
    return read_file(DATA / f"{version}.jsonl")


def read_file(path):
    logs = []
    for line in path.read_text().splitlines():
        value = json.loads(line, object_hook=lambda each: bytes.fromhex(each["$hex"]) if "$hex" in each else each)
        if isinstance(value, dict):
            logs.append(Log(**value))
        else:
            logs[-1].entries.append(value)
    return logs


def text_of(log):
    values = [{"name": log.name, "snapshot": log.snapshot, "backup": log.backup}, *log.entries]
    lines = (json.dumps(each, separators=(",", ":"), default=lambda data: {"$hex": data.hex()}) for each in values)
    return "".join(f"{line}\n" for line in lines)
