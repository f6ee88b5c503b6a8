"""The layers of the source, and which of them each module is on."""

from pathlib import Path

from tests.house.sources import PACKAGE, ROOT

BELOW: dict[str, frozenset[str]] = {
    "model": frozenset(),
    "core": frozenset({"model"}),
    "wire": frozenset({"model", "core"}),
    "shim": frozenset(),
    "probes": frozenset(),
    "runners": frozenset(),
    "system": frozenset({"model"}),
    "files": frozenset({"model", "system"}),
    "runtime": frozenset({"model", "system", "core", "wire", "shim", "files"}),
    "api": frozenset({"model", "system", "core", "wire", "files", "runtime"}),
    "gateway": frozenset({"model", "system", "core", "wire", "shim"}),
    "node": frozenset({"model", "system", "core", "wire", "shim", "files", "runtime", "api", "gateway"}),
    "client": frozenset({"model", "system", "files", "wire"}),
    "cli": frozenset(
        {"model", "system", "files", "core", "wire", "shim", "runners", "runtime", "api", "node", "client"}
    ),
}
# The modules of an optional package are on the floor cli, except for these.
OPTIONAL_FLOORS = {
    "apply.api.": "api",
    "apply.core.": "core",
    "doctor.anonymity.": "core",
    "executor.": "client",
    "local.node.": "node",
    "notebooks.move_offer.": "core",
    "notebooks.moves.": "api",
    "notebooks.operations.": "api",
    "notebooks.rules.": "core",
    "slurm.api.": "api",
}


def modules() -> list[Path]:
    return sorted(PACKAGE.rglob("*.py"))


def named(path: Path) -> str:
    return str(path.relative_to(ROOT))


def dotted(path: Path) -> str:
    return named(path).removesuffix(".py").replace("/", ".")


def modules_on(floor: str) -> list[Path]:
    return [path for path in modules() if floor_of(dotted(path), "") == floor]


def floor_of(module: str, name: str) -> str:
    """`gpulayer.wire.codec` and `from gpulayer import wire` are both of wire; the package itself is of none."""
    parts = module.split(".")
    if parts[1:2] == ["optional"]:
        inside = ".".join([*parts[2:], name, ""])
        return next((floor for start, floor in OPTIONAL_FLOORS.items() if inside.startswith(start)), "cli")
    if len(parts) > 1:
        return parts[1]
    return name if name in BELOW else ""
