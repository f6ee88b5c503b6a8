"""Describe the paths in the package that a running program of an earlier release uses, as entries of the format lock.

An upgrade replaces the package under running daemons and jobs. For example, a daemon of 0.5.0 that restarts its gateway
worker afterwards runs the new `python -m gpulayer.gateway`. A path that has moved, or has lost its entry point, has no
entry here, so the lock reports it as removed.
"""

import ast
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path

import gpulayer
from gpulayer.optional.slurm.cli import slurm_path
from tests.formats.entry import Entry

PACKAGE = Path(gpulayer.__file__).parent

# Functions that are imported by source code outside the package, with the number of arguments that it passes.
FUNCTIONS = {
    "gpulayer.cli.app:main": 0,  # the installed `gpulayer` script
    "gpulayer.cli.slurm_commands:sbatch_in_job": 1,  # `sbatch` inside a Slurm job of an earlier release
    "gpulayer.optional.slurm.cli.slurm_commands:sbatch_in_job": 1,
}
# Files and directories that a daemon or a client reads at their first use, which may be after an upgrade.
DATA = (
    "core/serving/families.toml",
    "core/serving/vllm_releases.toml",
    "runners/slurm_job/main.py",
    "runtime/weights/locks",
    "ui/index.html",
)


def paths() -> Iterator[Entry]:
    """Yield every program of the package, the functions that other programs import, and the data files."""
    for path in PACKAGE.rglob("*.py"):
        if _is_program(path):
            yield Entry(path.relative_to(PACKAGE).as_posix(), "program")
    for name, count in FUNCTIONS.items():
        if _accepts(name, count):
            yield Entry(name, f"function, arguments={count}")
    yield from (Entry(name, "data") for name in DATA if (PACKAGE / name).exists())
    yield Entry(slurm_path.FLAG, "flag")  # in the scripts that users have on their PATH


def _is_program(path: Path) -> bool:
    """Return whether running the file calls its `main`."""
    source = path.read_text()
    if path.name != "__main__.py" and '"__main__"' not in source:
        return False
    definitions = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
    executed = [statement for statement in ast.parse(source).body if not isinstance(statement, definitions)]
    calls = [node for statement in executed for node in ast.walk(statement) if isinstance(node, ast.Call)]
    return any(ast.unparse(call.func) == "main" for call in calls)


def _accepts(name: str, count: int) -> bool:
    """Return whether `module:function` exists, and can be called with that many positional arguments."""
    try:
        inspect.signature(pkgutil.resolve_name(name)).bind(*range(count))
    except ImportError, AttributeError, TypeError:
        return False
    return True
