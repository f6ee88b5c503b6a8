"""Parse the options of sbatch, from a command line or from a script's #SBATCH lines. Pure."""

import re
import shlex
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from gpulayer.cli.jobs.job_options import FLAGS
from gpulayer.model.errors import InvalidRequest
from gpulayer.wire.options.lists import REPEATED

TRANSLATED = frozenset(
    {"array", "chdir", "cpus-per-gpu", "cpus-per-task", "dependency", "error", "export", "gpus", "gpus-per-node"}
    | {"gpus-per-task", "gres", "job-name", "mem", "mem-per-cpu", "mem-per-gpu", "nodelist", "nodes", "ntasks"}
    | {"ntasks-per-gpu", "ntasks-per-node", "open-mode", "output", "requeue", "signal", "time", "tmp", "exclusive"}
    | {"no-requeue", "parsable", "quiet", "wait", "wrap", "begin", "constraint", "exclude", "mincpus", "tres-per-task"}
    | {"distribution", "gpu-bind"}
)
# These affect accounting, notification, the order of the queue or CPU binding, or name a part of another site. They do
# not change what the job computes.
HARMLESS = frozenset(
    {"account", "acctg-freq", "comment", "contiguous", "core-spec", "cores-per-socket", "cpu-freq", "get-user-env"}
    | {"gpu-freq", "gres-flags", "hint", "ignore-pbs", "kill-on-invalid-dep", "mail-type", "mail-user", "mem-bind"}
    | {"network", "nice", "ntasks-per-core", "ntasks-per-socket", "overcommit", "oversubscribe", "partition", "prefer"}
    | {"priority", "profile", "propagate", "qos", "reservation", "sockets-per-node", "spread-job", "switches"}
    | {"threads-per-core", "time-min", "use-min-nodes", "verbose", "wait-all-nodes", "wckey"}
    | {"cluster-constraint", "clusters", "delay-boot", "extra", "extra-node-info", "licenses", "mcs-label", "no-kill"}
    | {"oom-kill-step", "power", "quotatype", "thread-spec"}
)
# Option -> what to use instead.
UNSUPPORTED = {
    "input": "redirect the input in the script",
    **dict.fromkeys(("container", "container-id", "container-image", "environment"), "use --image"),
    "container-mounts": "use --volume",
    "export-file": "use --export",
    "test-only": "use --dry-run",
    "hold": "submit the job when it may start, or use --begin",
    "nodefile": "use --nodelist",
    **dict.fromkeys(("gpus-per-socket", "tres-bind"), "use --gpus-per-task"),
    **dict.fromkeys(("batch", "bb", "bbf", "deadline", "gid", "reboot", "uid"), ""),
}
# The options of `gpulayer submit` that sbatch passes on. Slurm has none of these names.
OF_SUBMIT = frozenset(
    {"bundle", "checkpoint", "checkpoint-every", "env", "gpu-ids", "gpu-memory", "gpu-model", "image", "label"}
    | {"after", "after-any", "max-failures", "preemptible", "retries", "secret", "setup", "stop-grace"}
    | {"volume", "weights"}
)
_OF_THE_COMMAND = frozenset(("data-dir", "dry-run", "ignore", "run-on", "token", "url", "wrap"))
_OF_SLURM = TRANSLATED | HARMLESS | UNSUPPORTED.keys()
# Some of these accept a value after `=`, but none takes the next argument.
_WITHOUT_VALUE = frozenset(
    {"contiguous", "dry-run", "exclusive", "get-user-env", "hold", "ignore-pbs", "nice", "no-kill", "no-requeue"}
    | {"overcommit", "oversubscribe", "parsable", "preemptible", "propagate", "quiet", "reboot", "requeue"}
    | {"spread-job", "test-only", "use-min-nodes", "verbose", "wait", "oom-kill-step"}
)
_SHORT = {
    **{"A": "account", "a": "array", "B": "extra-node-info", "b": "begin", "C": "constraint", "c": "cpus-per-task"},
    **{"D": "chdir", "d": "dependency", "e": "error", "F": "nodefile", "G": "gpus", "H": "hold", "i": "input"},
    **{"J": "job-name", "k": "no-kill", "L": "licenses", "M": "clusters", "m": "distribution", "N": "nodes"},
    **{"n": "ntasks", "O": "overcommit", "o": "output", "p": "partition", "Q": "quiet", "q": "qos", "S": "core-spec"},
    **{"s": "oversubscribe", "t": "time", "v": "verbose", "W": "wait", "w": "nodelist", "x": "exclude"},
}
_ALIASES = {"tasks-per-node": "ntasks-per-node", "workdir": "chdir", "cluster": "clusters"}
# Within each group, a later option replaces an earlier one.
_ALTERNATIVES = (("mem", "mem-per-cpu", "mem-per-gpu"), ("requeue", "no-requeue"), ("cpus-per-task", "cpus-per-gpu"))
_GPU_COUNTS = ("gres", "gpus", "gpus-per-node")
_SEE = "docs/reference/slurm.md lists the options"


class Given(NamedTuple):
    """One option, under its full name."""

    name: str
    value: str
    where: str
    """The start of an error message: `job.sh, line 3: `, or empty for the command line."""

    def invalid(self, problem: str, hint: str) -> InvalidRequest:
        return InvalidRequest(f"{self.where}--{self.name}: {self.value!r:.80} {problem}", hint=hint, field=self.name)


Options = Mapping[str, Given]


def parse_arguments(
    arguments: Sequence[str], where: str = "", ignored: Container[str] = ()
) -> tuple[list[Given], list[str]]:
    """Return the leading options, and the arguments that follow them. Raises InvalidRequest.

    An option in `ignored` need not exist, because sites add their own.
    """
    options = list[Given]()
    rest = list(reversed(arguments))
    while rest and rest[-1].startswith("-") and rest[-1] != "-":
        word = rest.pop()
        if word == "--":
            break
        if word.startswith("--"):
            typed, equals, value = word[2:].partition("=")
            if typed in ignored and typed not in _OF_SLURM:
                if not equals and rest and not rest[-1].startswith("-"):
                    rest.pop()
                continue
            name = _full_name(typed, where)
            has_value = bool(equals)
        elif word[1] in _SHORT:
            name = _SHORT[word[1]]
            value = word[2:]
            has_value = len(word) > 2
            if name in _WITHOUT_VALUE and value:
                rest.append(f"-{value}")
                value = ""
        else:
            raise InvalidRequest(f"{where}{word[:2]} is not an option of sbatch", hint=_SEE)
        if not has_value and name not in _WITHOUT_VALUE:
            if not rest or rest[-1].startswith("--"):
                raise InvalidRequest(f"{where}--{name} needs a value", hint=f"use --{name}=VALUE", field=name)
            value = rest.pop()
        options.append(Given(name, value, where))
    return options, rest[::-1]


def _full_name(typed: str, where: str) -> str:
    """Expand an abbreviation, as Slurm does. Only a command line has gpulayer's own options."""
    if typed in _OF_SLURM or typed in _ALIASES or (not where and typed in OF_SUBMIT | _OF_THE_COMMAND):
        return _ALIASES.get(typed, typed)
    names = sorted(name for name in _OF_SLURM if typed and name.startswith(typed))
    if len(names) == 1:
        return names[0]
    if names:
        raise InvalidRequest(f"{where}--{typed} is ambiguous", hint="use " + " or ".join(f"--{n}" for n in names))
    is_ours = typed in OF_SUBMIT | _OF_THE_COMMAND
    hint = "put it on the command line, before the script" if is_ours else f"correct or remove it; {_SEE}"
    if where and not is_ours:
        hint = f"correct it, or if it is a site's own option, add --ignore={typed:.80}; {_SEE}"
    raise InvalidRequest(f"{where}--{typed:.80} is not an option of Slurm's sbatch", hint=hint)


def parse_directives(script: str, source: str, arguments: Sequence[Given] = ()) -> tuple[list[Given], list[str]]:
    """Return the options in the #SBATCH lines before the first command, and notes on lines that Slurm would skip."""
    lines = script.split("\n")
    if not lines[0].startswith("#!"):
        problem = "does not start with #!" if script.strip() else "is empty"
        raise InvalidRequest(f"{source} {problem}", hint="make #!/bin/bash its first line, or use --wrap 'COMMAND'")
    options = list[Given]()
    skipped = list[int]()
    has_begun = False
    for number, line in enumerate(lines, 1):
        where = f"{source}, line {number}: "
        has_begun = has_begun or line.lstrip()[:1] not in ("", "#")
        if not re.match(r"\s*#SBATCH(\s|-|$)", line):
            continue
        if has_begun or line[0] != "#":
            skipped.append(number)
            continue
        try:
            words = shlex.split(line.removeprefix("#SBATCH").replace("\xa0", " "), comments=True)
        except ValueError:
            raise InvalidRequest(f"{where}a quote or backslash is not closed", hint="close or remove it") from None
        found, rest = parse_arguments(words, where, _ignored(arguments))
        if rest[:1] in (["hetjob"], ["packjob"], [":"]):
            raise InvalidRequest(f"{where}heterogeneous jobs are not supported", hint="submit each part as a job")
        if rest:
            hint = "use --name=value with plain hyphens and no spaces, and start a comment with #"
            raise InvalidRequest(f"{where}{rest[0]!r:.80} is not an option", hint=hint)
        if any(each.name == "wrap" for each in found):
            raise InvalidRequest(f"{where}--wrap cannot be used in a script", hint="remove it")
        options += found
    if not skipped:
        return options, []
    numbers = ", ".join(map(str, skipped[:10]))
    return options, [f"{source}: as in Slurm, #SBATCH is skipped if indented or after a command (line {numbers})"]


def _ignored(arguments: Sequence[Given]) -> set[str]:
    """Return the names in --ignore, as typed and in full."""
    typed = {name.lstrip("-") for each in arguments if each.name == "ignore" for name in each.value.split(",")}
    names = set(typed)
    for name in typed:
        with suppress(InvalidRequest):
            names.add(_full_name(name, ""))
    return names


def _spelled_out(given: Given) -> list[Given]:
    """Replace --tres-per-task by the older options that mean the same."""
    if given.name != "tres-per-task":
        return [given]
    options = []
    for item in given.value.split(","):
        found = re.fullmatch(r"(cpu|gres[/:]gpu)[:=](.+)", item)
        if found is None:
            raise given.invalid("is not supported", "use cpu=COUNT, gres/gpu=COUNT or gres/gpu:TYPE=COUNT")
        name = "cpus-per-task" if found[1] == "cpu" else "gpus-per-task"
        options.append(Given(name, found[2].replace("=", ":"), given.where))
    return options


def merged(directives: Sequence[Given], arguments: Sequence[Given]) -> dict[str, Given]:
    """Return the last option of each name. The command line overrides the script, and --ignore drops directives."""
    ignored = _ignored(arguments)
    if any(each.name in _GPU_COUNTS for each in arguments):
        ignored.update(_GPU_COUNTS)
    options: dict[str, Given] = {}
    kept = [*(each for each in directives if each.name not in ignored), *arguments]
    for each in (each for given in kept for each in _spelled_out(given)):
        for other in next((group for group in _ALTERNATIVES if each.name in group), ()):
            options.pop(other, None)
        options[each.name] = each
    return options


def submit_keys(arguments: Sequence[Given]) -> dict[str, Any]:
    """Return the options of `submit` on a command line, in the form that a job file has."""
    keys: dict[str, object] = {}
    for each in arguments:
        if each.name in OF_SUBMIT:
            key = each.name.replace("-", "_")
            if FLAGS[key].type == REPEATED:
                keys[key] = [other.value for other in arguments if other.name == each.name]
            elif FLAGS[key].type is int and not re.fullmatch(r"[0-9]{1,9}", each.value):
                raise each.invalid("is not a whole number", f"use a value such as --{each.name}=3")
            elif FLAGS[key].type is bool and each.value:
                raise each.invalid("is not expected", f"use --{each.name} without a value")
            elif FLAGS[key].type is bool:
                keys[key] = True
            elif FLAGS[key].type is int:
                keys[key] = int(each.value)
            else:
                keys[key] = each.value
    return keys
