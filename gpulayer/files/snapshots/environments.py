"""Find the Python environments that a snapshot's job has pointed at the snapshot, and say how to repair them.

For example, a script in a snapshot runs `uv sync`. Its `.venv` is a link to the project's, whose editable install now
leads into the snapshot. Later runs in the project would import that old code, and would fail once it is deleted.

The submit records the environments that the job can reach, because neither the node at the job's end nor a later
`job prune` has the variables of that shell.
"""

import glob
import json
import os
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote

from gpulayer.files.snapshots.manifest import MANIFEST_PATH, read_manifest
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import project_around, run_directory
from gpulayer.system.files import O_NONBLOCK

_RECORD_PATH = f"{OWN_DIRECTORY}/environments.json"
_VARIABLES = ("VIRTUAL_ENV", "CONDA_PREFIX", "UV_PROJECT_ENVIRONMENT", "HATCH_ENV_TYPE_VIRTUAL_PATH")
_ENVIRONMENTS_MAX = 100
_READ_BYTES_MAX = 256 * 1024


class Redirected(NamedTuple):
    """An environment that imports a package from a snapshot."""

    environment: str
    repair: str
    """The shell command that installs the project's own directory again."""

    @property
    def text(self) -> str:
        return f"the environment {self.environment} imports the snapshot's code; repair it with: {self.repair}"


def record_environments(snapshot: str, variables: Mapping[str, str], program: str | None) -> None:
    """Record those that are outside the project. A rerun in the same snapshot adds its own. Raises OSError."""
    home = variables.get("HOME", "")
    found = [variables[name] for name in _VARIABLES if name in variables]
    found += [os.path.dirname(os.path.dirname(program))] if program else []
    found += [f"{home}/.local"]  # pip install --user
    found += _read(f"{home}/.conda/environments.txt").splitlines()  # a script may activate any of them
    known = dict.fromkeys([*_recorded(snapshot), *filter(os.path.isabs, found)])
    with open(f"{snapshot}/{_RECORD_PATH}", "w") as file:
        json.dump(list(known)[:_ENVIRONMENTS_MAX], file)


def redirected_environments(snapshot: str) -> list[Redirected]:
    """Return those that import from the snapshot, or from the directory of one of its tasks. Raises OSError."""
    run = os.path.realpath(run_directory(snapshot))
    candidates = dict.fromkeys(map(os.path.realpath, [*_linked(snapshot), *_recorded(snapshot)]))
    shared = (each for each in candidates if not each.startswith(f"{run}/"))
    return [Redirected(each, _repair(each, run)) for each in shared if _imports_from(each, run)]


def _recorded(snapshot: str) -> list[str]:
    """An old snapshot has no record."""
    with suppress(ValueError, TypeError):
        return [str(each) for each in json.loads(_read(f"{snapshot}/{_RECORD_PATH}"))][:_ENVIRONMENTS_MAX]
    return []


def _linked(snapshot: str) -> Iterator[str]:
    for path in read_manifest(snapshot).links:
        link = f"{snapshot}/{path}"
        if path.endswith((".pixi", ".pixi/envs")):
            yield from glob.glob(f"{glob.escape(link.removesuffix('/envs'))}/envs/*")
        elif is_environment(link):
            yield link


def _imports_from(environment: str, run: str) -> bool:
    """Every kind of editable install names its directory in a small file at the top of site-packages."""
    name = os.path.basename(run)  # it is unique, and the same through any link to the project
    for path in _in_site_packages(environment, "*"):
        file_name = os.path.basename(path)
        is_of_editable_install = file_name.endswith((".pth", ".egg-link")) or "editable" in file_name
        if is_of_editable_install and name in _read(path):
            return True
    return False


def _repair(environment: str, run: str) -> str:
    installs = [
        (installer, _in_project(source, run))
        for source, installer in editable_installs(environment)
        if f"{source}/".startswith(f"{run}/")
    ]
    installs = installs or [("pip", project_around(run))]
    commands = (_install_command(installer, environment, source) for installer, source in installs)
    return " && ".join(dict.fromkeys(map(shlex.join, commands)))


def editable_installs(environment: str) -> Iterator[tuple[str, str]]:
    """Yield the real directory of each such package, and its installer. PEP 376 and 610 define these files."""
    for path in _in_site_packages(environment, "*.dist-info/direct_url.json"):
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            record = json.loads(_read(path))
            if record["dir_info"]["editable"]:
                installer = _read(f"{os.path.dirname(path)}/INSTALLER").lower().partition(" ")[0].strip()
                yield os.path.realpath(unquote(record["url"].removeprefix("file://"))), installer


def _in_project(source: str, run: str) -> str:
    root = source
    while root != run and not os.path.exists(f"{root}/{MANIFEST_PATH}"):
        root = os.path.dirname(root)
    return project_around(run) + source.removeprefix(root)


def _install_command(installer: str, environment: str, source: str) -> list[str]:
    """Use the tool that has installed the package, because many environments have no pip."""
    match installer:
        case "uv":
            return ["uv", "pip", "install", "--no-deps", "--python", environment, "-e", source]
        case "uv-pixi":
            return ["pixi", "reinstall", "--manifest-path", source, "-e", os.path.basename(environment)]
        case "poetry":
            return ["poetry", "-C", source, "install", "--only-root"]
        case "pdm":
            return ["pdm", "install", "-p", source]
        case _:
            python = f"{environment}/bin/python" if is_environment(environment) else "python3"
            return [python, "-m", "pip", "install", "--no-deps", "-e", source]


def _in_site_packages(environment: str, pattern: str) -> Iterable[str]:
    return glob.iglob(f"{glob.escape(environment)}/lib/python*/*-packages/{pattern}")


def _read(path: str) -> str:
    """Return nothing for whatever is not a readable file."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | O_NONBLOCK)
        try:
            return os.fsdecode(os.read(descriptor, _READ_BYTES_MAX))
        finally:
            os.close(descriptor)
    return ""
