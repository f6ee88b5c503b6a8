"""Refuse a snapshot whose command asks uv or pixi for packages that the project's environment lacks. Blocks.

In a shell, `uv run --extra fast` installs the extra first. In a snapshot it must not (environment_tools.py), and
neither tool complains: uv goes without the extra, and pixi runs the host's programs. So the tool is asked first.
Only the job's first command is read. A call inside a script is not seen.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from gpulayer.client.environment_tools import run_tool
from gpulayer.model.errors import Refused, escaped

_UV_CHOICES = ("--extra", "--group", "--only-group", "--package")
_UV_CHOICE_FLAGS = ("--all-extras", "--all-groups", "--all-packages", "--only-dev")
# `uv sync` needs these too, in order to mean the same environment.
_UV_CONTEXT = ("--no-extra", "--no-group", "--project", "--directory", "--python", "-p")
_UV_CONTEXT_FLAGS = ("--no-dev", "--no-default-groups", "--frozen", "--locked", "--offline", "--active")
_UV_WITH_VALUE = (*_UV_CHOICES, *_UV_CONTEXT, "--with", "-w", "--with-requirements", "--env-file", "--index")
_UV_WITHOUT_SYNC = ("--no-sync", "--no-project", "--isolated", "--script")
_UV_OUTDATED = 1

_Options = list[tuple[str, ...]]


def require_environment(argv: Sequence[str], directory: str, variables: Mapping[str, str]) -> list[str]:
    """Return warnings for the user. Raises Refused."""
    if len(argv) > 2 and os.path.basename(argv[0]) in ("sh", "bash") and argv[1] == "-c":
        with suppress(ValueError):
            argv = shlex.split(argv[2]) or argv
    tool = os.path.basename(argv[0])
    # Whoever sets these variables has decided what the tool installs.
    if tool == "uv" and "run" in argv and "UV_NO_SYNC" not in variables:
        return _check_uv(argv, directory, variables)
    if tool == "pixi" and "run" in argv and "PIXI_NO_INSTALL" not in variables:
        _check_pixi(argv, directory, variables)
    return []


def _parsed(argv: Sequence[str], with_value: Collection[str]) -> tuple[_Options, str]:
    """Return the tool's own options, each with its value, and the program that it runs."""
    options: _Options = []
    words = iter(argv[1:])
    for word in words:
        if word in with_value:
            options.append((word, next(words, "")))
        elif word.startswith("-"):
            options.append(tuple(word.split("=", 1)))
        elif word != "run":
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
    # uv lists a package that has another version both as added and as removed.
    added, removed = ({*re.findall(rb"^ %b ([\w.-]+)" % sign, done.stderr, re.MULTILINE)} for sign in (rb"\+", b"-"))
    if choices and added - removed:
        raise Refused(problem, hint=f"{advice}, and submit the job again")
    # The user may have replaced a package on purpose, and the job may not need the others.
    return [f"warning: {problem}; {advice}"]


def _check_pixi(argv: Sequence[str], directory: str, variables: Mapping[str, str]) -> None:
    options, program = _parsed(argv, ("-e", "--environment", "-m", "--manifest-path"))
    manifest = _words(options, ("-m", "--manifest-path"))
    done = run_tool([argv[0], "info", "--json", *manifest], directory, variables)
    try:
        environments = json.loads(done.stdout if done else "")["environments_info"]
        prefixes = {each["name"]: each["prefix"] for each in environments}
        with_task = [each["name"] for each in environments if program in each["tasks"]]
    except (ValueError, LookupError, TypeError):
        return  # the job's own pixi reports what is wrong with the workspace
    # A task chooses its environment, as in `pixi run train`.
    names = _words(options, ("-e", "--environment"))[-1:] or with_task
    names = names or [variables.get("PIXI_ENVIRONMENT_NAME", "default")]
    if names[0] not in prefixes or any(os.path.isdir(f"{prefixes[name]}/conda-meta") for name in names):
        return
    # pixi still installs for the snapshot if the project has no environments, or has detached them.
    shared = os.path.dirname(prefixes[names[0]])
    if shared.endswith("/.pixi/envs") and os.path.isdir(shared):
        install = shlex.join([argv[0], "install", "-e", names[0], *manifest])
        problem = f"pixi's environment {names[0]} is not installed, and a job in a snapshot installs none"
        raise Refused(escaped(problem), hint=escaped(f"run `{install}`, and submit the job again"))
