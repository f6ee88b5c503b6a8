"""Notice a shell script that may lead a job from its snapshot back to the project's own code.

A script is copied as it is. It may name the project by its absolute path, or replace PYTHONPATH, which loses the hook
that redirects an editable install. That is a guess from its text, so it only ever causes a warning.
"""

import os
import re
from collections.abc import Mapping, Sequence

from gpulayer.files.snapshots.environments import editable_installs
from gpulayer.files.snapshots.manifest import Manifest
from gpulayer.model.jobs.run.code import is_source

_READ_BYTES_MAX = 256 * 1024
_REPLACES_PYTHONPATH = re.compile(r"\bunset PYTHONPATH\b|\bPYTHONPATH=(?!(?:(?!PYTHONPATH=)\S)*\$\{?PYTHONPATH)")
_PATH_IN_PROJECT = r"""(/[^\s'":;&|<>()]*)?(?![^\s'":;&|<>()])"""


def way_back(
    root: str, manifest: Manifest, argv: Sequence[str], named: Sequence[str], environments: Sequence[str]
) -> str | None:
    """Return the first cause. `named` are the files of the command line, relative to the project."""
    scripts = {path: _shell_commands(f"{root}/{path}") for path in named if path in manifest.files}
    for name, text in scripts.items():
        if _names_code(text, root, manifest):
            return f"{name} names the project's own directory"
    for name, text in {"the command": " ".join(argv), **scripts}.items():
        if _REPLACES_PYTHONPATH.search(text) and _is_installed_editable(root, environments):
            return f"{name} replaces PYTHONPATH, which makes an editable install lead to the project"
    return None


def environments_of(root: str, variables: Mapping[str, str]) -> list[str]:
    """Return the Python environments that a script is likely to use."""
    active = [variables[name] for name in ("VIRTUAL_ENV", "CONDA_PREFIX") if name in variables]
    return [*active, f"{root}/.venv", f"{root}/venv", os.path.expanduser("~/.local")]


def _shell_commands(path: str) -> str:
    """Return a shell script without its comments, or nothing for any other file."""
    try:
        with open(path, "rb") as file:
            lines = os.fsdecode(file.read(_READ_BYTES_MAX)).splitlines() or [""]
    except OSError:
        return ""
    is_script = path.endswith((".sh", ".bash")) or re.match(r"#!.*sh\b", lines[0])
    return "\n".join(line for line in lines if not line.lstrip().startswith("#")) if is_script else ""


def _names_code(text: str, root: str, manifest: Manifest) -> bool:
    """A path to the project's data or outputs is harmless."""
    for inside in re.findall(re.escape(root) + _PATH_IN_PROJECT, text):
        prefix = f"{inside.rstrip('/')}/"
        if any(is_source(path) and f"/{path}/".startswith(prefix) for path in manifest.files):
            return True
    return False


def _is_installed_editable(root: str, environments: Sequence[str]) -> bool:
    sources = (source for each in environments for source, _ in editable_installs(each))
    return any(f"{source}/".startswith(f"{root}/") for source in sources)
