"""Make the `run` command of a Python project's tool use the project's environment, and leave it unchanged. Blocks.

To each tool, a snapshot is a project that has moved.

    tool     by itself, it would                                so the job gets
    uv       install the snapshot into the linked .venv         UV_NO_SYNC
    pixi     install the snapshot into the linked .pixi         PIXI_NO_INSTALL
    Poetry   make an empty environment for the new path         VIRTUAL_ENV
    PDM      use the interpreter in .pdm-python, as it should   nothing
    Hatch    install the snapshot into a configured `path`      HATCH_ENV_TYPE_VIRTUAL_PATH

Hatch has no way to skip that install, so it gets an environment of its own, as it does without a configured path.
environment_check.py refuses a command that needs an install.
An explicit install can still change the environment. files/snapshots/environments.py notices that.
"""

import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

from gpulayer.client.run.programs import which
from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.manifest import Manifest
from gpulayer.files.toml import read_toml
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.run.code import OWN_DIRECTORY

_ANSWER_SECONDS_MAX = 20.0


def with_tool_variables(
    variables: Mapping[str, str], argv: Sequence[str], root: str, snapshot: str, inside: str, manifest: Manifest
) -> dict[str, str]:
    """`inside` is the job's directory, relative to the `snapshot` and to the project's `root`.

    The user's own settings take precedence.
    """
    # From the job's directory up to the root, as the tools search.
    places = [os.path.normpath(f"{root}/{each}") for each in (inside, *_upwards(inside), ".")]
    added = {}
    if _shares_uvs_environment(variables, argv, places, manifest):
        added["UV_NO_SYNC"] = "1"
    if _shares_pixis_environment(root, manifest):
        added["PIXI_NO_INSTALL"] = "true"
    if _shares_hatchs_environment(variables, argv, f"{snapshot}/{inside}"):
        added["HATCH_ENV_TYPE_VIRTUAL_PATH"] = f"{OWN_DIRECTORY}/hatch"
    result = {**added, **variables}

    if (of_poetry := _poetrys_environment(variables, places)) is not None:
        result["VIRTUAL_ENV"] = of_poetry
        if result.get("CONDA_DEFAULT_ENV") == "base":  # Poetry would then ignore VIRTUAL_ENV
            del result["CONDA_DEFAULT_ENV"]
    return result


def _upwards(inside: str) -> list[str]:
    return sorted(parents_of(inside), key=len, reverse=True)


def _shares_uvs_environment(
    variables: Mapping[str, str], argv: Sequence[str], places: Sequence[str], manifest: Manifest
) -> bool:
    if "--active" in argv and "VIRTUAL_ENV" in variables:
        return True
    if any(os.path.exists(f"{place}/.venv") for place in places):
        return True
    if any(_defines_package(place) for place in places):
        return False  # it has no environment yet, so uv must make one in the snapshot
    # The command may lead to a subdirectory's project, as with `uv run --project sub`.
    return any(os.path.basename(path) == ".venv" for path in manifest.links)


def _defines_package(directory: str) -> bool:
    with suppress(InvalidRequest):
        return "project" in read_toml(f"{directory}/pyproject.toml", "project").table
    return False


def _shares_pixis_environment(root: str, manifest: Manifest) -> bool:
    for path in manifest.links:
        workspace, marker, _ = f"/{path}/".partition("/.pixi/")
        environments = f"{root}{workspace}/.pixi/envs"
        # With detached environments, that is only a link, and pixi installs others for the snapshot's path.
        if marker and os.path.isdir(environments) and not os.path.islink(environments):
            return True
    return False


def _poetrys_environment(variables: Mapping[str, str], places: Sequence[str]) -> str | None:
    """By default, it lies in Poetry's cache, under a digest of the project's path."""
    project = next((place for place in places if os.path.exists(f"{place}/pyproject.toml")), None)
    if project is None or not os.path.exists(f"{project}/poetry.lock"):
        return None
    if "VIRTUAL_ENV" in variables or os.path.exists(f"{project}/.venv"):
        return None
    return _ask(["poetry", "env", "info", "--path"], project, variables)


def _shares_hatchs_environment(variables: Mapping[str, str], argv: Sequence[str], directory: str) -> bool:
    """An environment that Hatch finds for a new snapshot can only be the project's."""
    if len(argv) < 3 or (os.path.basename(argv[0]), argv[1]) != ("hatch", "run"):
        return False
    name, colon, _ = argv[2].partition(":")  # as in `hatch run gpu:train`
    environment = name if colon else variables.get("HATCH_ENV", "default")
    return _ask([argv[0], "env", "find", environment], directory, variables) is not None


def _ask(command: Sequence[str], directory: str, variables: Mapping[str, str]) -> str | None:
    """Return the one existing environment that a tool prints. Without that answer, the tool does as it would."""
    done = run_tool(command, directory, variables)
    if done is None or done.returncode != 0:
        return None
    path = os.fsdecode(done.stdout).strip()
    return path if os.path.isabs(path) and is_environment(path) else None


def run_tool(
    command: Sequence[str], directory: str, variables: Mapping[str, str]
) -> subprocess.CompletedProcess[bytes] | None:
    """Return None if the tool is missing, or does not respond in time."""
    program = which(command[0], variables.get("PATH", os.defpath), directory)
    if program is None:
        return None
    try:
        return subprocess.run(
            [program, *command[1:]],
            cwd=directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_ANSWER_SECONDS_MAX,
            check=False,
        )
    except OSError, subprocess.SubprocessError:
        return None
