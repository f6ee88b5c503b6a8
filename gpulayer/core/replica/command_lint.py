"""Detect common mistakes in a job's command, and suggest fixes. docs/reference/jobs.md lists them.

Pure. The inputs are the command, how its run ended, or its live processes. Findings appear as notes at submission
(cli/jobs/preflight.py), as hints (reasons.py) and in port probe results (runtime/checks/listening_port.py).

Only the submitter sees the notes, but every user sees a job's hints. Those name programs, and never quote arguments.

Nothing is rejected. Rules fire only when there is little doubt, because false alarms teach users to ignore the hints.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import NamedTuple

from gpulayer.core.replica.entry_point import starts_with_model
from gpulayer.core.replica.programs import recognise
from gpulayer.core.replica.shell_line import SHELLS, Line, Step, base_name, read
from gpulayer.model.ids import program_name
from gpulayer.model.jobs.image import has_program
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Exit


# NamedTuples, as in shell_line.py: defining a dataclass would add half a millisecond to every submit.
class Finding(NamedTuple):
    """One lint finding."""

    what: str
    """The problem."""
    instead: str
    """The suggested fix."""

    def __str__(self) -> str:
        return f"{self.what}; {self.instead}"


class _Case(NamedTuple):
    """The input of a lint rule."""

    spec: JobSpec
    line: Line
    code: int = 0
    """The exit code, if the run has ended."""
    may_quote: bool = False
    """Whether a finding may quote the command's arguments."""

    @property
    def argv(self) -> tuple[str, ...]:
        return self.spec.argv

    @property
    def is_service(self) -> bool:
        return self.spec.kind == "service"

    @property
    def wants_port(self) -> bool:
        return self.is_service and self.spec.port


_Rule = Callable[[_Case], Finding | None]


def at_submit(spec: JobSpec) -> tuple[Finding, ...]:
    """Return the findings for a command that has not run yet."""
    return tuple(_found(_AT_SUBMIT, spec, 0, may_quote=True))


def at_run(spec: JobSpec) -> tuple[Finding, ...]:
    """Like `at_submit`, for `gpulayer run`, whose job lasts while its background processes work."""
    rules = tuple(rule for rule in _AT_SUBMIT if rule is not _all_in_background)
    return tuple(_found(rules, spec, 0, may_quote=True))


def after_exit(spec: JobSpec, exit: Exit) -> Finding | None:
    """Return the most likely cause of an exit, unless a signal or gpulayer ended the run."""
    if exit.ended_by != "itself" or exit.code is None:
        return None
    if exit.code:
        return next(_found(_AFTER_FAILURE, spec, exit.code), None) or _NOT_FOUND.get(exit.code)
    # A batch may legitimately start something elsewhere and exit, unless it left processes behind.
    is_odd = spec.kind == "service" or exit.left_background > 0
    return next(_found(_AFTER_SUCCESS, spec, 0), None) if is_odd else None


def _found(rows: Iterable[_Rule], spec: JobSpec, code: int, *, may_quote: bool = False) -> Iterator[Finding]:
    if spec.image is not None and (not has_program(spec.argv) or starts_with_model(spec.argv)):
        return iter(())
    case = _Case(spec=spec, line=read(spec.argv), code=code, may_quote=may_quote)
    return (trap for row in rows if (trap := row(case)) is not None)


# --- shell syntax without a shell ---------------------------------------------------------------------------------

# Patterns are strings, so that a submit compiles only those that it needs. `re` caches them.
_VARIABLE = r"\$\{?(PORT|HOST|HOME|PWD|USER|CUDA_VISIBLE_DEVICES|GPULAYER_[A-Z_]+)\b\}?"
# Excludes inline programs (awk, perl, python -c), which contain spaces, quotes or brackets.
_PLAIN_WORD = r"[-\w./:=@,+{}$~%]*"
_OPERATORS = frozenset(("&&", "||", "|", "&", "<", ">", ">>", "2>", "2>&1", "&>", "1>", ">/dev/null", "2>/dev/null"))
# Programs whose arguments may look like shell syntax, or are meant for a remote shell.
_WITH_PATTERNS = frozenset(("grep", "egrep", "fgrep", "rg", "sed", "awk"))
_WITH_OPERATORS = _WITH_PATTERNS | {"expr", "test", "[", "find", "ssh", "tmux", "jq"}
_WITH_VARIABLES = _WITH_PATTERNS | {"envsubst", "ssh", "make"}
_BUILTINS = frozenset(("cd", "source", ".", "export", "set", "unset", "alias", "ulimit", "umask", "eval", "trap"))
_NO_SHELL = "the command does not run in a shell, so"


def _no_program(case: _Case) -> Finding | None:
    word = case.argv[0]
    if any(map(str.isspace, word)) and "/" not in [*word.split(), ""][0]:
        return Finding(
            what=f"{word!r} is a single argument, and no program has that name",
            instead="remove the quotes around the command, or use sh -c '…'",
        )
    if word in _BUILTINS:
        instead = "use --workdir DIR" if word == "cd" else "use sh -c '…'"
        return Finding(what=f"`{word}` is a shell builtin, not a program", instead=f"{instead} instead")
    return None


def _not_expanded(case: _Case) -> Finding | None:
    """Detect `$PORT`, `&&` and similar syntax that is passed literally to a program."""
    if case.line.shell or any(base_name(word) in SHELLS for word in case.argv):
        return None
    program = base_name(program_name(case.argv[0]))
    for word in case.argv[1:]:
        is_plain = "$" in word and program not in _WITH_VARIABLES and re.fullmatch(_PLAIN_WORD, word)
        variable = re.search(_VARIABLE, word) if is_plain else None
        if variable is not None:
            return Finding(what=f"{_NO_SHELL} {program} gets a literal {variable[0]}", instead=_in_a_shell(case))
        if word in _OPERATORS and program not in _WITH_OPERATORS:
            # Do not suggest a shell for `&`, which would trigger another rule.
            instead = "remove it" if word == "&" else _in_a_shell(case)
            return Finding(what=f"{_NO_SHELL} {program} gets {word} as an argument", instead=instead)
        if word.startswith("~/") or "=~/" in word:
            where = word if case.may_quote else "an argument"
            what = f"{_NO_SHELL} the ~ in {where} is not expanded for {program}"
            return Finding(what=what, instead="use an absolute path")
    return None


def _in_a_shell(case: _Case) -> str:
    is_plain = case.may_quote and all(word in _OPERATORS or re.fullmatch(_PLAIN_WORD, word) for word in case.argv)
    is_one = _OPERATORS.isdisjoint(case.argv)
    line = ("exec " if is_one else "") + " ".join(case.argv)
    return f"use sh -c '{line}'" if is_plain and len(line) <= 100 else "wrap it in sh -c '…', with single quotes"


_PORT_OPTION = r"--?(?!no-|auto-|random-)(?:[\w-]+[.-])?port"


def _emptied(case: _Case) -> Finding | None:
    """Detect a `--port $PORT` that the submitting shell expanded to nothing, because it lacked single quotes."""
    if not case.wants_port:
        return None
    for step in case.line.steps:
        for word, following in zip_longest(step.words[1:], step.words[2:], fillvalue=""):
            name, separator, value = word.partition("=")
            if value or not name.endswith("port") or not re.fullmatch(_PORT_OPTION, name):
                continue
            if separator or not following or following.startswith("-"):
                option = word if case.may_quote else "the port option"
                return Finding(
                    what=f"{option} has no value: your shell expanded $PORT, which is empty there",
                    instead="use single quotes, as in sh -c 'exec … --port $PORT'",
                )
    return None


# --- environments -------------------------------------------------------------------------------------------------

_CONDAS = frozenset(("conda", "mamba", "micromamba"))
_PREPARED = r"conda\.sh|\bshell\S{0,40} hook"


def _conda_activate(case: _Case) -> Finding | None:
    step = _activation(case)
    if step is None:
        return None
    name = step.words[2] if case.may_quote and len(step.words) > 2 else "NAME"
    return Finding(
        what=f"`{' '.join(step.words[:2])}` needs a shell set up by `conda init`, which a job does not have",
        instead=f"use a full path (…/envs/{name}/bin/python), or `conda run --no-capture-output -n {name} …`",
    )


def _conda_activate_at_submit(case: _Case) -> Finding | None:
    """Allow login shells (set up by /etc/profile.d) and `source activate` (found in PATH), which work on many hosts."""
    step = _activation(case)
    is_open = case.line.is_login or (step is not None and step.program not in _CONDAS)
    return None if is_open else _conda_activate(case)


def _activation(case: _Case) -> Step | None:
    script = case.line.script
    if "activate" not in script or case.line.is_interactive or re.search(_PREPARED, script):
        return None
    activators = _CONDAS | {"source", "."}
    return next(
        (step for step in case.line.steps if step.program in activators and step.words[1:2] == ("activate",)), None
    )


def _conda_run(case: _Case) -> Finding | None:
    for step in case.line.steps:
        shows_at_once = {"--no-capture-output", "--live-stream", "-s"} & {*step.words}
        if step.program == "conda" and step.words[1:2] == ("run",) and not shows_at_once:
            return Finding(
                what="`conda run` buffers all output until the program exits",
                instead="use `conda run --no-capture-output …`, or the program's full path",
            )
    return None


def _source_in_sh(case: _Case) -> Finding | None:
    if (
        case.code == 127
        and case.line.shell in ("sh", "dash")
        and any(step.program == "source" for step in case.line.steps)
    ):
        return Finding(
            what="`source` is a bash builtin that sh may not have",
            instead="use bash -c, replace `source` with `.`, or use the program's full path",
        )
    return None


def _sudo(case: _Case) -> Finding | None:
    for step in case.line.steps:
        keeps = any(re.fullmatch(r"-[^\WE]*E\w*|--preserve-env.*", word) for word in step.words)
        if step.program == "sudo" and not keeps:
            return Finding(
                what="sudo drops $PORT, CUDA_VISIBLE_DEVICES and other variables, and may ask for a password",
                instead="remove sudo: the job keeps the account that it starts with",
            )
    return None


def _own_devices(case: _Case) -> Finding | None:
    name = "CUDA_VISIBLE_DEVICES"
    in_words = (word.partition("=") for word in case.line.words if word.startswith(f"{name}="))
    for _, _, value in (*in_words, *((key, "=", value) for key, value in case.spec.env if key == name)):
        if value and "$" not in value:
            return Finding(
                what=f"{name}={value} overrides the replica's assigned GPUs, and may select another job's",
                instead="remove it: gpulayer sets it, and the program sees its first GPU as device 0",
            )
    return None


def _launcher_devices(case: _Case) -> Finding | None:
    for each in recognise(case.argv):
        if option := each.gpu_option:
            return Finding(
                what=f"{each.program.name} ignores CUDA_VISIBLE_DEVICES when given {option}, and may use another "
                "job's GPUs",
                instead=f"remove {option}: the launcher then uses exactly the GPUs that --gpus reserves",
            )
    return None


def _separate_trainings(case: _Case) -> Finding | None:
    """Without a hostfile or --no_ssh, DeepSpeed's launcher uses only its own node, and ignores the gang."""
    for each in recognise(case.argv) if (case.spec.nodes or 1) > 1 else ():
        if each.program.name == "DeepSpeed" and "--no_ssh" not in each.words:
            return Finding(
                what=f"DeepSpeed's launcher does not join the {case.spec.nodes} nodes, and each would train separately",
                instead="use `torchrun SCRIPT ARG…` instead: deepspeed.initialize() reads torchrun's variables",
            )
    return None


# Apple's compiler and OpenStack's client are also called swift.
_SWIFT_COMMANDS_WITH_TORCHRUN = frozenset(("pt", "sft", "rlhf", "infer"))


def _swift_starts_torchrun(case: _Case) -> Finding | None:
    """ms-swift starts torchrun if it finds NNODES or NPROC_PER_NODE. Its users ask for that with the latter."""
    spec = case.spec
    gets_nnodes = spec.kind == "batch" and spec.requirements.gpus_milli > 0 and spec.torchrun_variables is None
    wants_torchrun = (
        (spec.nodes or 1) > 1 or "NPROC_PER_NODE" in dict(spec.env) or "NPROC_PER_NODE" in " ".join(case.argv)
    )
    if not gets_nnodes or wants_torchrun:
        return None
    for each in recognise(case.argv):
        if each.program.name == "ms-swift" and not _SWIFT_COMMANDS_WITH_TORCHRUN.isdisjoint(each.words[1:2]):
            return Finding(
                what="ms-swift finds NNODES in a job with GPUs, and so starts torchrun, with a whole model on each GPU",
                instead="to run it as in your shell, add --torchrun-variables pet",
            )
    return None


def _devices_unset(case: _Case) -> Finding | None:
    words = " ".join(case.line.words)
    found = re.search(r"(?<!\S)(unset|env (-u|--unset))[ =]CUDA_VISIBLE_DEVICES(?!\S)", words)
    if found is None:
        return None
    return Finding(
        what=f"`{found[0]}` exposes every GPU of the node, including those of other jobs",
        instead="remove it; use --gpu-ids index if the program cannot parse UUIDs",
    )


def _container_devices(case: _Case) -> Finding | None:
    if _service_leaves(case):
        return None  # a detached container has its own note, which must be fixed first
    for step in case.line.steps:
        words = " ".join(step.words)
        found = re.search(r"(?<!\S)--gpus[ =](all|\"?(device=)?\d[\d,]*\"?)(?!\S)", words)
        if step.program in ("docker", "podman") and found and "CUDA_VISIBLE_DEVICES" not in words:
            return Finding(
                what=f"a container with `{found[0]}` ignores CUDA_VISIBLE_DEVICES, and may use another job's GPUs",
                instead="use `--gpus all -e CUDA_VISIBLE_DEVICES` with --gpu-ids uuid",
            )
    return None


# --- health checks ------------------------------------------------------------------------------------------------


def missing_check(spec: JobSpec) -> Finding | None:
    """Suggest the right health check for a service that runs a known model server without one."""
    if spec.kind != "service" or not spec.port or spec.check is not None:
        return None
    for each in recognise(spec.argv):
        if each.check:
            return Finding(
                what=f"without a health check, {each.program.name} counts as ready whenever its port accepts "
                "connections",
                instead=f"add {each.check}",
            )
    return None


# --- programs that detach -----------------------------------------------------------------------------------------


class _Detacher(NamedTuple):
    """A rule for programs that detach if their arguments match `leaves` and do not match `stays`."""

    programs: str
    instead: str
    leaves: str = ""
    stays: str = r"(?!)"
    may_stay: str = r"(?!)"
    """An option whose config file may keep the program in the foreground. Reported only after the run has ended."""


# Options of `docker run` with a known number of values. A -d after the image belongs to the container's command.
_OPTIONS = (
    r"(?:(?:--rm|--init|-i|-t|-it|-ti|--privileged|--\w[\w-]*=\S+|"
    r"--(?:name|gpus|network|ipc|shm-size|restart|env|volume|publish) \S+|-[epvwu] \S+) )*"
)
_DETACHED = r"(?:-[it]*d[dit]*|--detach(?:=true)?)(?!\S)"
_LEAVE: tuple[_Detacher, ...] = (
    _Detacher(
        programs="docker podman",
        leaves=rf"run {_OPTIONS}{_DETACHED}|compose up (?:.* )?{_DETACHED}",
        instead="remove -d, and add --rm",
    ),
    _Detacher(
        programs="docker podman",
        leaves=r"start\b",
        stays=r"-[ai]+\b|--attach|--interactive",
        instead="use `docker run --rm …`",
    ),
    _Detacher(programs="systemctl service", leaves=r".*\b(?:re)?start\b", instead="run the unit's program directly"),
    _Detacher(programs="systemd-run", stays=r"--(?:scope|wait|pipe|pty)|-[Pt]\b", instead="run the program directly"),
    _Detacher(programs="setsid", stays=r"-w\b|--wait|-\w*w", instead="remove setsid"),
    _Detacher(
        programs="tmux",
        leaves=r"new\S* (?:.* )?-\w?d",
        instead="run the program directly; `gpulayer job logs` shows its output",
    ),
    _Detacher(
        programs="screen",
        leaves=r"(?:.* )?-d",
        instead="run the program directly; `gpulayer job logs` shows its output",
    ),
    _Detacher(
        programs="nginx", stays=r"daemon off|-[tTvVs]\b", may_stay=r"-[cp]\b", instead="use nginx -g 'daemon off;'"
    ),
    _Detacher(programs="redis-server mongod", leaves=r".*(?:--daemonize yes|--fork\b)", instead="remove that option"),
    _Detacher(programs="gunicorn", leaves=r"(?:.* )?(?:-D|--daemon)(?!\S)", instead="remove that option"),
    _Detacher(
        programs="uwsgi start-stop-daemon", leaves=r".*(?:--daemonize|--background)", instead="remove that option"
    ),
    _Detacher(
        programs="supervisord",
        stays=r"-\w?n|--nodaemon",
        may_stay=r"-c\b|--configuration",
        instead="use supervisord -n",
    ),
    _Detacher(programs="httpd apache2", stays=r"-D ?FOREGROUND|-[tvVlLS]\b", instead="use httpd -DFOREGROUND"),
    _Detacher(programs="apachectl apache2ctl", leaves=r"(?:re)?start\b", instead="use httpd -DFOREGROUND"),
    _Detacher(programs="ray", leaves=r"start\b", stays=r"--block", instead="add --block"),
    _Detacher(programs="pm2", leaves=r"start\b", stays=r"--no-daemon", instead="use pm2-runtime"),
    _Detacher(programs="celery", leaves=r"multi start\b", instead="use celery worker"),
)
_ENDS_WITH_IT = "and a run ends with its main process"


def _leaves_by_its_words(case: _Case, *, has_ended: bool = True) -> Finding | None:
    """Detect a final command that detaches. Earlier commands may legitimately do so as setup."""
    step = _final(case.line)
    if step is None:
        return None
    arguments = " ".join(step.words[1:])
    for row in _LEAVE:
        if step.program not in row.programs.split():
            continue
        stays = row.stays if has_ended else f"{row.stays}|{row.may_stay}"
        found = re.match(row.leaves, arguments)
        if found is not None and not re.search(rf"(?:^|\s)(?:{stays})", arguments):
            # Without options in between, the match has only the rule's own words.
            is_plain = case.may_quote or re.fullmatch(r"[a-z]*( -d| --detach)?", found[0])
            shown = f"{step.program} {found[0]}".rstrip() if is_plain else f"{step.program} …"
            return Finding(what=f"`{shown}` returns immediately, {_ENDS_WITH_IT}", instead=row.instead)
    return None


def _service_leaves(case: _Case) -> Finding | None:
    return _leaves_by_its_words(case, has_ended=False) if case.is_service else None


def _all_in_background(case: _Case) -> Finding | None:
    last = _last(case.line)
    if last is None or not last.is_background:
        return None
    return Finding(
        what=f"the & after `{last.program}` makes the shell exit immediately, {_ENDS_WITH_IT}",
        instead="remove the &, and start the program with exec",
    )


def _hidden(case: _Case) -> Finding | None:
    last = _last(case.line)
    if not case.is_service or last is None or not _waits_for_ever(last.words):
        return None
    started = [step.program for step in case.line.steps if step.is_background]
    if not started:
        return None
    return Finding(
        what=f"an exit of `{started[-1]}` would go unnoticed, because the shell waits for `{' '.join(last.words)}`",
        instead="start it last, with exec and without &",
    )


def _waited_for(case: _Case) -> Finding | None:
    last = _last(case.line)
    is_in_background = any(step.is_background for step in case.line.steps)
    if last is None or last.words != ("wait",) or not is_in_background:
        return None
    return Finding(
        what="`wait` returns 0 even if the background programs failed",
        instead="start a single program with exec instead of &; for several, use bash -c '… & … & wait -n'",
    )


def _in_background(case: _Case) -> Finding | None:
    """Blame any `&` for a run that left processes behind or exited immediately."""
    started = [step.program for step in case.line.steps if step.is_background]
    if not started:
        return None
    return Finding(
        what=f"`{started[-1]}` was started in the background with &, {_ENDS_WITH_IT}",
        instead="start it last, with exec and without &",
    )


def _last(line: Line) -> Step | None:
    """Return the last command of a shell script, or None without a script."""
    return _final(line) if line.script else None


def _final(line: Line) -> Step | None:
    """Return the command that a run waits for: the last one of a script, or the only one."""
    return next((step for step in reversed(line.steps) if step.words), None)


def _waits_for_ever(words: Sequence[str]) -> bool:
    program = base_name(words[0])
    arguments = " ".join(words[1:])
    if program == "sleep":
        return bool(re.fullmatch(r"inf(inity)?|\d+d|\d{5,}s?", arguments))
    return program == "tail" and "/dev/null" in arguments


def _ssh(case: _Case) -> Finding | None:
    step = _final(case.line)
    # With -N, ssh is only a tunnel.
    if not case.is_service or step is None or step.program != "ssh" or "-N" in step.words:
        return None
    return Finding(
        what="ssh runs the command on another host, where gpulayer cannot monitor or stop it",
        instead="submit the job to a daemon on that host",
    )


# --- rule tables --------------------------------------------------------------------------------------------------

_AT_SUBMIT: tuple[_Rule, ...] = (
    _no_program,
    _not_expanded,
    _emptied,
    _conda_activate_at_submit,
    _conda_run,
    _sudo,
    _own_devices,
    _launcher_devices,
    _separate_trainings,
    _swift_starts_torchrun,
    _devices_unset,
    _container_devices,
    _all_in_background,
    _hidden,
    _service_leaves,
    _ssh,
)
_AFTER_FAILURE: tuple[_Rule, ...] = (_conda_activate, _source_in_sh, _not_expanded, _emptied, _sudo)
_AFTER_SUCCESS: tuple[_Rule, ...] = (_all_in_background, _waited_for, _leaves_by_its_words, _in_background, _ssh)
# The exit codes of shells and env (POSIX, "Exit Status for Commands").
_NOT_FOUND = {
    127: Finding(
        what="exit code 127 usually means that a program was not found",
        instead="check the script for Windows line endings (\\r), and the PATH, which is the daemon's unless you set "
        "--env PATH=…",
    ),
    126: Finding(
        what="exit code 126 usually means that a file is not executable",
        instead="run chmod +x on it, or name its interpreter: sh FILE",
    ),
}

# --- live processes -----------------------------------------------------------------------------------------------

_IDLE = frozenset(("sleep", "tail", "cat"))


class OnlyShell(NamedTuple):
    """A run in which only a shell and idle helpers are still alive."""

    names: str
    """The process names: `sh and sleep`."""
    has_background: bool
    """The script started something in the background, which must have exited."""


def only_shell(commands: Sequence[Sequence[str]]) -> OnlyShell | None:
    """Detect a run with only a shell left, given its live processes' arguments with the main process first."""
    programs = [base_name(words[0]) if words else "" for words in commands]
    if not programs or programs[0] not in SHELLS or not set(programs) <= SHELLS | _IDLE:
        return None
    names = sorted(set(programs), key=programs.index)
    has_background = any(step.is_background for step in read(commands[0]).steps)
    return OnlyShell(
        names=f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0], has_background=has_background
    )


def is_shell(command: Sequence[str]) -> bool:
    return bool(command) and base_name(command[0]) in SHELLS


def mentions_port(arguments: Iterable[str], port: int) -> bool:
    return any(re.search(rf"(?<!\d){port}(?!\d)", word) for word in arguments)


def fixed_port(command: Sequence[str], port: int) -> Finding | None:
    """Detect a port number in the command that should be $PORT."""
    words = read(command).words
    for before, word in zip(["", *words], words, strict=False):
        if mentions_port([word], port):
            quoted = f"{before} {word}" if word == str(port) and before.startswith("-") else word
            if re.fullmatch(_PLAIN_WORD, quoted.replace(" ", "")):
                if not re.fullmatch(rf"(--?[a-z-]{{1,20}}[ =])?([\d.]*:)?{port}", quoted):
                    quoted = str(port)  # the rest of the argument may be a secret
                return Finding(
                    what=f"the command contains `{quoted}`",
                    instead=f"use `{quoted.replace(str(port), '$PORT')}` instead, inside sh -c '…', which expands it",
                )
    return None


# --- files --------------------------------------------------------------------------------------------------------


def paths(argv: Sequence[str]) -> Iterator[str]:
    """Yield the relative paths that a command may refer to, up to its first change of directory."""
    line = read(argv)
    for step in line.steps:
        if step.program in ("cd", "pushd"):
            return
        words = step.words if step.words and "/" in step.words[0] else step.words[1:]
        for before, word in zip(("", *words), words, strict=False):
            if before == "-m":
                module = word.replace(".", "/")
                yield from (f"{module}.py", f"{module}/__main__.py")
            elif re.fullmatch(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*(?:\(\))?", word):  # uvicorn app:app
                module = word.partition(":")[0].replace(".", "/")
                yield from (f"{module}.py", f"{module}/__init__.py")
            else:
                value = word.partition("=")[2] if word.startswith("-") else word
                if value and not value.startswith("/"):
                    yield value
