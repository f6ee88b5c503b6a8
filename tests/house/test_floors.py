"""A module imports only from the floors below its own, and the cores stay pure (docs/contributing/architecture.md)."""

import ast
import re
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.house.floors import BELOW, dotted, floor_of, modules, modules_on, named
from tests.house.sources import PACKAGE, nodes_of

# The only files of the core that may name an optional package.
TABLES = {"__init__.py", "api/http/operation_table.py", "cli/command_tree.py", "cli/optional_calls.py"}
# It recognizes the process of a local run by its module.
NAMING = {"runtime/accelerators/device_locks.py"}
# Programs of earlier releases name these paths. Nothing in the core imports them.
FORWARDERS = {"cli/slurm_commands.py"}
# The one exception: the client-side balancer uses the gateway's rules.
ROUTING_RULES = "gpulayer.core.gateway."
# Of core: these stand on top of the machines, which do not know one another; base is under all of them.
ON_TOP_OF_THE_MACHINES = frozenset(
    {"replicated_state", "leader", "agent", "orders", "views", "membership", "gateway", "metrics", "serving", "weights"}
)
UNDER_THE_MACHINES = frozenset({"base"})
PURE = ("model", "core", "wire")
# What would let a pure floor see the time, draw a number, or touch the world.
IMPURE = frozenset(
    {
        *("asyncio", "concurrent", "multiprocessing", "queue", "sched", "threading", "trio"),
        *("time", "random", "secrets", "uuid"),
        *(
            "fcntl",
            "io",
            "mmap",
            "os",
            "pathlib",
            "pty",
            "resource",
            "select",
            "selectors",
            "shutil",
            "sqlite3",
            "tempfile",
        ),
        *("http", "httpx", "socket", "ssl", "subprocess", "urllib", "logging", "structlog"),
    }
)
CLOCK_AND_ZONE = ("datetime.now", ".utcnow", ".today", ".astimezone", ".fromtimestamp")
# The generator is handed in by the shell, its type may be named; bytes in memory are no I/O; a cache may need a lock.
PURE_ALL_THE_SAME = frozenset({("random", "Random"), ("io", "BytesIO"), ("threading", "RLock")})


def imports(path: Path) -> Iterator[tuple[int, str, str]]:
    """(line, module, name taken from it or empty) of every import, those within functions too."""
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name, ""
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{named(path)}:{node.lineno}: imports are absolute"
            for alias in node.names:
                yield node.lineno, node.module or "", alias.name


@pytest.mark.parametrize("floor", BELOW)
def test_a_floor_stands_only_on_those_below_it(floor: str) -> None:
    wrong = [
        f"{named(path)}:{line}: {floor} may not import {module}"
        for path in modules_on(floor)
        for line, module, name in imports(path)
        if module.split(".")[0] == "gpulayer" and floor_of(module, name) not in BELOW[floor] | {floor, ""}
        if not (floor == "client" and module.startswith(ROUTING_RULES))
    ]
    assert not wrong, "\n".join(wrong)


def test_every_folder_is_on_a_floor() -> None:
    folders = {path.name for path in PACKAGE.iterdir() if path.is_dir() and path.name != "__pycache__"}
    assert folders <= {*BELOW, "optional", "ui"}  # ui has no Python code


def names_in(path: Path) -> Iterator[str]:
    """Yield what a file imports, and its strings that name an optional module."""
    yield from (f"{module}.{name}" for _, module, name in imports(path))
    yield from (f"gpulayer.{name}" for name in re.findall(r'"(?:gpulayer\.)?(optional\.\w+\.)', path.read_text()))


def test_the_core_knows_the_optional_packages_only_through_its_tables() -> None:
    forwarders = [dotted(PACKAGE / name) for name in FORWARDERS]
    outside = ("gpulayer.optional.", "gpulayer.runners.", *forwarders)
    core = [path for path in modules() if not dotted(path).startswith(outside[:2])]
    knowing = [path for path in core if any(name.startswith(outside) for name in names_in(path))]
    assert {str(path.relative_to(PACKAGE)) for path in knowing} == TABLES | FORWARDERS | NAMING


def test_no_optional_package_uses_another() -> None:
    wrong = [
        f"{named(path)}: {name}"
        for path in sorted((PACKAGE / "optional").glob("*/**/*.py"))
        for name in names_in(path)
        if name.startswith("gpulayer.optional.") and name.split(".")[2] != dotted(path).split(".")[2]
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("floor", ["shim", "probes", "runners"])
def test_what_runs_beside_a_job_needs_only_the_standard_library(floor: str) -> None:
    wrong = [
        f"{named(path)}:{line}: {module}"
        for path in modules_on(floor)
        for line, module, _ in imports(path)
        if module.split(".")[0] not in sys.stdlib_module_names and not module.startswith(f"gpulayer.{floor}")
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("floor", PURE)
def test_a_pure_floor_has_no_clock_no_chance_and_no_io(floor: str) -> None:
    wrong = [
        f"{named(path)}:{line}: {module}"
        for path in modules_on(floor)
        for line, module, name in imports(path)
        if module.split(".")[0] in IMPURE and (module, name) not in PURE_ALL_THE_SAME
    ]
    wrong += [
        f"{named(path)}:{node.lineno}: {node.func.id}()"
        for path in modules_on(floor)
        for node in nodes_of(path)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("open", "print", "input")
    ]
    wrong += [
        f"{named(path)}:{node.lineno}: {ast.unparse(node)}"
        for path in modules_on(floor)
        for node in nodes_of(path)
        if isinstance(node, ast.Attribute) and ast.unparse(node).endswith(CLOCK_AND_ZONE)
    ]
    assert not wrong, "\n".join(wrong)


def test_the_machines_of_the_core_do_not_know_one_another() -> None:
    wrong = []
    for path in sorted((PACKAGE / "core").rglob("*.py")):
        own = path.relative_to(PACKAGE / "core").parts[0].removesuffix(".py")
        if own in ON_TOP_OF_THE_MACHINES:
            continue
        for line, module, name in imports(path):
            parts = module.split(".")
            if parts[:2] == ["gpulayer", "core"]:
                other = parts[2] if len(parts) > 2 else name
                if other != own and other not in UNDER_THE_MACHINES:
                    wrong.append(f"{named(path)}:{line}: {own} may not import {other}")
    assert not wrong, "\n".join(wrong)


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions count too. The package itself only defines `__version__` for them."""
    known = {dotted(path): path for path in modules()}
    graph = {
        own: {each for _, module, name in imports(path) for each in (module, f"{module}.{name}") if each in known}
        for own, path in known.items()
    }
    assert len(list(TopologicalSorter(graph).static_order())) == len(known)
