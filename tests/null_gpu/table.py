"""Read and write starts.json, the reviewed results of the real starts."""

import fcntl
from pathlib import Path

import msgspec
from msgspec import Struct

from gpulayer.model.serving.model_facts import ModelFacts

PATH = Path(__file__).with_name("starts.json")
STARTS, FAILS, NOT_RUN = "starts", "fails", "not run"


class Result(Struct, frozen=True, kw_only=True, omit_defaults=True):
    build: str
    backend: str = ""
    """The attention backend, if the plan has named one."""
    outcome: str
    detail: str = ""


class Table(Struct):
    rows: dict[str, list[Result]] = {}
    """The first result of a row is that of the first plan."""
    models: dict[str, ModelFacts] = {}
    """What `serve` has read from each model's files, so that the gate can plan without them."""


def read(path=PATH):
    return msgspec.json.decode(path.read_bytes() or b"{}", type=Table)


def record(row, results, facts, path=PATH):
    """Replace one row's results. Several processes may do so at once."""
    with open(path, "ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        table = read(path)
        table.rows[row.name] = results
        table.models[row.model] = msgspec.structs.replace(facts, template="")
        file.truncate(0)
        file.write(_encoded(table))


def _encoded(table):
    """Give each result and each model a line, so that a diff shows what has changed."""

    def line(value):
        return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()

    rows = [
        f'"{name}": [\n    ' + ",\n    ".join(map(line, results)) + "\n  ]"
        for name, results in sorted(table.rows.items())
    ]
    models = [f'"{name}": {line(facts)}' for name, facts in sorted(table.models.items())]
    separator = ",\n  "
    return f'{{"rows": {{\n  {separator.join(rows)}\n}}, "models": {{\n  {separator.join(models)}\n}}}}\n'.encode()
