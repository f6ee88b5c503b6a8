"""Refuse a snapshot whose command asks uv or pixi for packages that the project's environment lacks. Blocks.

In a shell, `uv run --extra fast` installs the extra first. In a snapshot it must not (environment_tools.py), and
neither tool complains: uv goes without the extra, and pixi runs the host's programs. Neither has a setting that makes
it refuse, so the tool is asked first. A call is found anywhere in the command line, but not inside a script.
"""

import glob
import json
import os
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from subprocess import CompletedProcess

from gpulayer.client.run.environment_tools import run_tool
from gpulayer.model.errors import Refused, escaped

_UV_CHOICES = ("--extra", "--group", "--only-group", "--package")
_UV_CHOICE_FLAGS = ("--all-extras", "--all-groups", "--all-packages", "--only-dev")
# `uv sync` needs these too, in order to mean the same environment.
_UV_CONTEXT = ("--no-extra", "--no-group", "--project", "--directory", "--python", "-p")
_UV_CONTEXT_FLAGS = ("--no-dev", "--no-default-groups", "--frozen", "--locked", "--offline", "--active")
_UV_WITH_VALUE = (*_UV_CHOICES, *_UV_CONTEXT, "--with", "-w", "--with-requirements", "--env-file", "--index")
_UV_WITHOUT_SYNC = ("--no-sync", "--no-project", "--isolated", "--script")
_UV_OUTDATED = 1
_CALLS_MAX = 4

_Options = list[tuple[str, ...]]


def require_environment(argv: Sequence[str], directory: str, variables: Mapping[str, str]) -> list[str]:
    """Return warnings for the user. Raises Refused."""
    words = list(argv)
    if "-c" in words[:-1]:
        with suppress(ValueError):
            words += shlex.split(words.pop(words.index("-c") + 1))
    words = list(takewhile(lambda word: word != "cd", words))  # it may lead to another project
    # Whoever sets these variables has decided what the tool installs.
    decided = {*variables, *(word.partition("=")[0] for word in words)}
    starts = [at for at, word in enumerate(words) if os.path.basename(word) in ("uv", "pixi")]
    warnings = []
    for call in (words[at:] for at in starts[:_CALLS_MAX]):
        tool = os.path.basename(call[0])
        if tool == "uv" and "run" in call and call[1] != "tool" and "UV_NO_SYNC" not in decided:
            warnings += _check_uv(call, directory, variables)
        elif tool == "pixi" and {"run", "r"}.intersection(call) and "PIXI_NO_INSTALL" not in decided:
            _check_pixi(call, directory, variables)
    return warnings


def _parsed(argv: Sequence[str], with_value: Collection[str]) -> tuple[_Options, str]:
    """Return the tool's own options, each with its value, and the program that it runs."""
    options: _Options = []
    words = iter(argv[1:])
    for word in words:
        if word in with_value:
            options.append((word, next(words, "")))
        elif word.startswith("-"):
            options.append(tuple(word.split("=", 1)))
        elif word not in ("run", "r"):
            return options, word
    return options, ""


def _words(options: _Options, names: Collection[str]) -> list[str]:
    return [word for option in options if option[0] in names for word in option]


def _check_uv(argv: Sequence[str], directory: str, variables: Mapping[str, str]) -> list[str]:
    options, _ = _parsed(argv, _UV_WITH_VALUE)
    if _words(options, _UV_WITHOUT_SYNC):
        return []
    choices = _words(options, (*_UV_CHOICES, *_UV_CHOICE_FLAGS))
    # Like `uv run`, --inexact removes no package.
    install = [argv[0], "sync", "--inexact", *choices, *_words(options, (*_UV_CONTEXT, *_UV_CONTEXT_FLAGS))]
    # The job imports the project's own code from its snapshot, so an old build of that does not matter.
    done = run_tool([*install, "--check", "--no-install-workspace"], directory, variables)
    if done is not None and (done.returncode == 0 or b"Would create project environment" in done.stderr):
        return []  # without an environment, uv makes one in the snapshot
    advice = escaped(f"run `{shlex.join(install)}`")
    if done is None or done.returncode != _UV_OUTDATED:
        unknown = f"warning: uv cannot tell whether its environment has these packages; to be sure, {advice}"
        return [unknown] if choices else []
    problem = "uv's environment lacks packages that this command asks for, and a job in a snapshot installs none"
    raise Refused(problem, hint=f"{advice}, and submit the job again; or set UV_NO_SYNC=1 to use it as it is")


def _check_pixi(argv: Sequence[str], directory: str, variables: Mapping[str, str]) -> None:
    options, program = _parsed(argv, ("-e", "--environment", "-m", "--manifest-path"))
    manifest = _words(options, ("-m", "--manifest-path"))
    done = run_tool([argv[0], "info", "--json", *manifest], directory, variables)
    try:
        environments = json.loads(done.stdout if done else "")["environments_info"]
        prefixes = {each["name"]: each["prefix"] for each in environments}
        with_task = [each["name"] for each in environments if program in each["tasks"]]
    except ValueError, LookupError, TypeError:
        return  # the job's own pixi reports what is wrong with the workspace
    # A task chooses its environment, as in `pixi run train`.
    names = _words(options, ("-e", "--environment"))[-1:] or with_task
    names = names or [variables.get("PIXI_ENVIRONMENT_NAME", "default")]
    # pixi still installs for the snapshot if the project has no environments, or has detached them.
    shared = os.path.dirname(prefixes.get(names[0], ""))
    if not shared.endswith("/.pixi/envs") or not os.path.isdir(shared) or "--as-is" in argv:
        return
    lock = "--frozen" if ("--frozen",) in options or "PIXI_FROZEN" in variables else "--locked"
    listing = [argv[0], "list", "--json", "--no-install", lock, *manifest]
    if all(
        _is_outdated(prefixes[name], partial(run_tool, [*listing, "-e", name], directory, variables)) for name in names
    ):
        install = shlex.join([argv[0], "install", "-e", names[0], *manifest])
        problem = f"pixi's environment {names[0]} lacks packages, and a job in a snapshot installs none"
        raise Refused(escaped(problem), hint=escaped(f"run `{install}`, and submit the job again"))


def _is_outdated(prefix: str, list_locked: Callable[[], CompletedProcess[bytes] | None]) -> bool:
    """Compare the lock file's packages with the records that conda and pip leave in an environment."""
    workspace = glob.escape(prefix.rpartition("/.pixi/")[0])
    sources = [*glob.glob(f"{workspace}/pixi.*"), *glob.glob(f"{workspace}/pyproject.toml")]
    try:
        # Each install rewrites this file. That saves the listing, for which pixi measures the whole project.
        if os.path.getmtime(f"{prefix}/conda-meta/pixi") >= max(map(os.path.getmtime, sources)):
            return False
        listed = list_locked()
        records = (*os.listdir(f"{prefix}/conda-meta"), *glob.glob(f"{glob.escape(prefix)}/lib/python*/*/*.dist-info"))
        installed = {_normalized(os.path.basename(path)) for path in records}
        # A package without a digest is a directory, such as the project, which the job imports from its snapshot.
        locked = (each for each in json.loads(listed.stdout if listed else "") if each["sha256"])
        return not installed.issuperset(map(_record_of, locked))
    except OSError, ValueError, LookupError, TypeError:  # it is not installed, or the lock file itself is outdated
        return True


def _record_of(package: Mapping[str, str]) -> str:
    ending = f"-{package['build']}.json" if package["kind"] == "conda" else ".dist-info"
    return _normalized(f"{package['name']}-{package['version']}{ending}")


def _normalized(name: str) -> str:
    return re.sub("[-_.]+", "-", name.lower())
