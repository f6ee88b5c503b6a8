"""Warn before a submit about likely mistakes in the command, and about files and programs that only this shell has.

The warnings go to stderr, and nothing is refused. Paths on the node are checked only for a local daemon.
"""

import os
import posixpath
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from gpulayer.cli.jobs.team_hosts import other_teams_hosts
from gpulayer.cli.render import note
from gpulayer.client.connecting.address import UnixSocket
from gpulayer.client.internal import transport_of
from gpulayer.client.methods.calls import files_of
from gpulayer.client.requests import JobRequest
from gpulayer.client.run.programs import which
from gpulayer.client.sync import Client
from gpulayer.client.transfers.bundle_source import BundleSource, script_in
from gpulayer.core.replica import command_lint
from gpulayer.core.replica.shell_line import read
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.secret import looks_secret, variable_of
from gpulayer.model.jobs.services.scraping import metrics_path_of
from gpulayer.model.jobs.variables import is_controlled
from gpulayer.system import console
from gpulayer.system.host import IS_LINUX, IS_WINDOWS
lazy from gpulayer.cli.run.own_daemon import variables_advice
lazy from gpulayer.client.transfers.bundle_notes import editable_warnings
lazy from gpulayer.files.transfers.bundle_scan import excluded_part
lazy from gpulayer.files.transfers.environments import is_environment
lazy from gpulayer.files.transfers.git_tree import indexed_files

_SCRIPT_HEAD_BYTES = 4096
_SCRIPT_BYTES_MAX = 256 * 1024
# $NAME and ${NAME} of a shell, and os.environ["NAME"], os.environ.get("NAME") and os.getenv("NAME") of Python.
_VARIABLE_READ = r"""(?:\$\{?|(?:environ\[|environ\.get\(|getenv\()\s*["'])(\w+)"""
STATEFUL_CONTAINER = "--stateful keeps the sandbox and the volumes; all else that the container writes goes at its stop"
_NOTEBOOK = re.compile(r"\bjupyter[ -](lab|notebook|server)\b|jupyter/.{0,200}notebook|\bmarimo edit\b|\bcode-server\b")
_SET_BY_NODES = ("PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "PWD", "TERM")


def warn_before_submit(request: JobRequest, client: Client) -> None:
    """Print one note for each likely mistake."""
    spec = request.spec
    notes = [str(finding) for finding in command_lint.at_submit(spec)]
    lint_count = len(notes)
    is_here = client.is_local and spec.image is None
    if spec.workdir is None and spec.argv:
        notes += islice(_files_not_shipped(spec, files_of(request)), 1)
    elif spec.workdir is not None and is_here:
        notes += islice(_files_not_in_workdir(spec, spec.workdir), 1)
    if is_here:
        notes += _programs_here(spec, client)
        notes += _editable_for_daemon(request, client)
    elif spec.image is None:
        notes += islice(_programs_of_an_environment(spec), 1)
    if spec.kind == "batch" and spec.image is None and not spec.slurm:
        notes += _variables_not_passed(spec, files_of(request))
        if len(notes) > lint_count and IS_LINUX:
            notes[-1] += "; or, on a node, use `gpulayer run`, which has this shell's directory and variables"
    if not spec.interactive and has_waiting_input():
        notes.append("standard input is not passed to the job; use sh -c '…', or a file that the node can read")
    notes += option_notes(spec, client)
    notes += _checkpoint_without_copy(spec, client)
    notes += _notes_on_state(spec)
    if IS_WINDOWS:
        notes += _habits_of_windows(spec, files_of(request))
    if suggestion := command_lint.missing_check(spec):
        notes.append(str(suggestion))
    for text in notes:
        note(f"note: {text}")


def _notes_on_state(spec: JobSpec) -> Iterator[str]:
    is_notebook = _NOTEBOOK.search(" ".join((*spec.argv, spec.image or ""))) is not None
    if is_notebook and spec.may_own_files and not spec.stateful:
        yield "add --stateful to a notebook; otherwise a drain, an outage or an update leaves its files behind"
    if spec.stateful and spec.image is not None:
        yield STATEFUL_CONTAINER


def run_notes(spec: JobSpec, client: Client) -> Iterator[str]:
    """Yield the notes of `submit` that also hold for a job with this shell's files and variables."""
    yield from map(str, command_lint.at_run(spec))
    yield from islice(_files_not_in_workdir(spec, spec.workdir or os.curdir), 1)
    yield from option_notes(spec, client)


def option_notes(spec: JobSpec, client: Client) -> Iterator[str]:
    yield from _ineffective_options(spec, client)
    yield from _side_effects(spec)
    yield from comma_notes(spec.models, dict(spec.requirements.labels))
    yield from _slurm_directives(spec)
    yield from secret_notes(dict(spec.env))


def secret_notes(env: Mapping[str, str | None]) -> Iterator[str]:
    """Suggest --secret for variables that look like credentials."""
    if names := [name for name, value in env.items() if value and looks_secret(name) and "${" not in value]:
        yield (
            f"--env stores {', '.join(names)} in clear, where gpulayer job history --json shows values; "
            f"instead, run gpulayer secret set {names[0]} and use --secret {names[0]}"
        )


def comma_notes(models: Iterable[str], labels: Mapping[str, str | None]) -> Iterator[str]:
    """Point out a list that was given as one value."""
    for name in models:
        if "," in name:
            yield f"{name!r} is one model name; for several, repeat --model, or use an array in a job file"
    for key, value in labels.items():
        if value and "=" in value.partition(",")[2]:
            yield f"the label {key} has the value {value!r}; for several labels, repeat --label"


def _ineffective_options(spec: JobSpec, client: Client) -> Iterator[str]:
    try:
        metrics_path_of(spec)
    except InvalidRequest as error:
        yield f"Prometheus will not discover this job: {error.message}; {error.hint}"
    if spec.preemptible and spec.priority == OPTIONS["priority"].default and not other_teams_hosts(client):
        yield (
            f"only jobs with --priority above {spec.priority}, and services with waiting requests, preempt this job; "
            "--priority 0 yields to all others"
        )
    is_saved = spec.checkpoint or spec.workdir or spec.requirements.volumes
    if spec.preemptible and spec.kind == "batch" and not is_saved:
        yield "a preempted job starts in an empty sandbox; --checkpoint DIR keeps a directory for its next attempt"
    if spec.idle_timeout_seconds and not spec.requirements.may_get_gpus:
        yield "--idle-timeout has no effect, because it watches GPUs and this job has none"
    if spec.max_wait_seconds is not None and spec.max_wait_seconds >= spec.hold_timeout_seconds > 0:
        yield "a held request is refused before a busy model yields, because --max-wait is not below --hold-timeout"
    for flag, count in (("--parallelism", spec.parallelism), ("--max-failures", spec.max_failures)):
        if count and spec.completions and count > spec.completions:
            yield f"{flag} {count} is never reached, because it exceeds --completions {spec.completions}"


def _side_effects(spec: JobSpec) -> Iterator[str]:
    is_sweep = (spec.completions or 0) > 1
    if is_sweep and spec.parallelism is None and spec.tasks_at_once == 1:
        yield "the tasks run one at a time, because they reserve nothing; add --gpus, --cpus or --parallelism"
    if spec.notify:
        yield f"everyone who reads {spec.notify} will see this job's last lines of output"


def _checkpoint_without_copy(spec: JobSpec, client: Client) -> Iterator[str]:
    if spec.checkpoint is None or spec.checkpoint_every_seconds:
        return
    with suppress(GpulayerError):  # the submit reports it
        if sum(node["state"] != "left" for node in client.nodes()) > 1:
            yield "if its host is lost, so is the checkpoint; --checkpoint-every 30m keeps a copy on another node"


def _slurm_directives(spec: JobSpec) -> Iterator[str]:
    path = script_in(spec.argv) or "".join(spec.argv[:1])
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as script:
            if b"\n#SBATCH" in b"\n" + script.read(_SCRIPT_HEAD_BYTES):
                yield f"the #SBATCH lines of {path} are ignored; gpulayer sbatch {path} applies them"


def _habits_of_windows(spec: JobSpec, shipped: BundleSource | None) -> Iterator[str]:
    for path in islice((each for each in spec.argv if "\\" in each and os.path.exists(each)), 1):
        yield f"{path} is a path of Windows, but the job runs on Linux; use a relative path with forward slashes"
    if shipped is not None and spec.argv and script_in(spec.argv) == (program := spec.argv[0]):
        indexed = indexed_files(shipped.directory).get(posixpath.normpath(program))
        if indexed is not None and indexed.kind == "file":
            yield f"{program} is not executable in Git; run git update-index --chmod=+x {program}"


def has_waiting_input() -> bool:
    """Return whether standard input is a pipe or an unread file with data, as for a here-document. Consumes nothing."""
    try:
        found = os.fstat(0)
        if stat.S_ISREG(found.st_mode):
            # A partly read file is the input of a surrounding loop or script.
            return found.st_size > 0 and os.lseek(0, 0, os.SEEK_CUR) == 0
        return console.has_piped_input()
    except OSError:
        return False


def _files_not_shipped(spec: JobSpec, shipped: BundleSource | None) -> Iterator[str]:
    """Warn if the command names a local file that its sandbox will lack."""
    is_bundle = shipped is not None and shipped.script is None
    directory = os.curdir if shipped is None else shipped.directory
    # A setup command or an earlier replica may create the program.
    program = spec.argv[0]
    may_appear = spec.setup is not None or spec.reuse is not None
    scripts = {script_in(step.words) for step in read(spec.argv).steps if step.words} | {program}
    for path in command_lint.paths(spec.argv):
        is_here = os.path.isfile(os.path.join(directory, path))
        if not is_here or (shipped is not None and posixpath.normpath(path) == shipped.script):
            continue
        if posixpath.normpath(path).startswith("../"):
            if path in scripts or not is_bundle:
                yield f"{path} is not shipped; use --bundle with a directory that contains it, and a path inside that"
            continue
        if path == program and may_appear:
            continue
        if (
            (path in scripts or is_bundle)
            and not may_appear
            and (problem := _exclusion(directory, path, is_bundle=is_bundle))
        ):
            yield problem
        elif not is_bundle:
            yield f"{path} is in this directory, but the job runs in its own sandbox; add --bundle . or --workdir ."


def _exclusion(directory: str, path: str, *, is_bundle: bool) -> str | None:
    if is_environment(os.path.join(directory, os.path.dirname(os.path.dirname(path)))) and path.count("/") > 1:
        return f"{path} is in a virtual environment, which is not shipped; create it with --setup, such as 'uv sync'"
    if is_bundle and (part := excluded_part(directory, posixpath.normpath(path))):
        return f"{path} is not shipped, because the bundle excludes {part}; add !{part} to .gpulayerignore"
    return None


def _files_not_in_workdir(spec: JobSpec, workdir: str) -> Iterator[str]:
    """Warn if an argument is a file in the current directory, but not in the job's."""
    for path in command_lint.paths(spec.argv):
        if os.path.isfile(path) and not os.path.exists(os.path.join(workdir, path)):
            yield f"{path} is in this directory, but the job runs in {workdir}; add --workdir ."


# These are in every PATH, so programs in them need no check.
_EVERYWHERE = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/sbin", "/sbin")


def _programs_here(spec: JobSpec, client: Client) -> Iterator[str]:
    """Warn about programs that this shell finds and the job does not, typically in an activated environment."""
    found = {name: which(name, os.environ.get("PATH", "")) for name in _program_names(spec)}
    here = {name: path for name, path in found.items() if path and os.path.dirname(path) not in _EVERYWHERE}
    if not here:
        return
    path_of_job = dict(spec.env).get("PATH")
    whose = "the PATH from --env"
    if path_of_job is None:
        path_of_job = _path_of_daemon(client)
        whose = "the daemon's PATH"
        if getattr(sys, "frozen", False):  # the single executable gives jobs its own
            here.pop("uv", None)
    for name, path in here.items():
        there = which(name, path_of_job) if path_of_job is not None else None
        instead = f"use {path}, or add --env PATH"
        if path_of_job is not None and there is None:
            yield f"{name} is {path} here, but the job uses {whose} and will not find it; {instead}"
            if "PATH" not in dict(spec.env) and not _is_of_an_environment(path):
                yield from _variables_of_own_daemon(client)
        elif _is_of_an_environment(path) and (there is None or not _is_same(path, there)):
            other = there or "another one"
            yield f"{name} is {path} here, but the job uses {whose} and finds {other}; {instead}"


def _variables_of_own_daemon(client: Client) -> Iterator[str]:
    """After a reboot, the daemon that `run` has started gets the variables of its first start again."""
    if sys.platform != "linux":
        return
    address = transport_of(client).address
    if isinstance(address, UnixSocket) and (advice := variables_advice(Path(address.path).parent)):
        yield advice


def _programs_of_an_environment(spec: JobSpec) -> Iterator[str]:
    """After a login, the daemon's PATH is unknown. It hardly has this shell's active environment."""
    is_provided = spec.setup is not None or "PATH" in dict(spec.env)
    is_active = "VIRTUAL_ENV" in os.environ or os.environ.get("CONDA_DEFAULT_ENV", "base") != "base"
    for name in _program_names(spec) if is_active and not is_provided else ():
        path = which(name, os.environ.get("PATH", ""))
        if path is not None and _is_of_an_environment(path):
            yield f"{name} is {path} here, but the job uses the node's; install its packages with --setup"


def _variables_not_passed(spec: JobSpec, shipped: BundleSource | None) -> Iterator[str]:
    """Name the exported variables that the command or its script reads, and that the job does not get."""
    text = " ".join(spec.argv)
    directory = spec.workdir or (os.curdir if shipped is None else shipped.directory)
    path = os.path.join(directory, script_in(spec.argv) or "")
    if os.path.isfile(path):
        with suppress(OSError), open(path, errors="replace") as script:
            text += "\n" + script.read(_SCRIPT_BYTES_MAX)
    if "env" not in text and "$" not in text:  # compiling the pattern takes a millisecond
        return
    given = {*dict(spec.env), *map(variable_of, spec.secrets), *_SET_BY_NODES}
    exported = {name for name in os.environ if name not in given and not is_controlled(name)}
    if names := sorted(exported.intersection(re.findall(_VARIABLE_READ, text))):
        option = "--secret" if looks_secret(names[0]) else "--env"
        yield f"the job does not get this shell's {', '.join(names)}; add {option} {names[0]}"


def _editable_for_daemon(request: JobRequest, client: Client) -> Iterator[str]:
    """The upload warns about an environment that the job names itself."""
    argv = request.spec.argv
    env = dict(request.spec.env)
    if request.bundle is not None and "PATH" not in env and "/" not in "".join(argv[:1]):
        yield from editable_warnings(request.bundle.directory, argv, {**env, "PATH": _path_of_daemon(client)})


def _program_names(spec: JobSpec) -> list[str]:
    """Return the program names that are looked up in PATH, or none if the command changes PATH itself."""
    line = read(spec.argv)
    changes = any(word.startswith("PATH=") or word.endswith("activate") for word in line.words)
    names = [spec.argv[0], *(step.words[0] for step in line.steps if step.words)]
    return [] if changes else list(dict.fromkeys(name for name in names if "/" not in name))


def _path_of_daemon(client: Client) -> str | None:
    """Return the daemon's PATH, or None if it belongs to another user."""
    try:
        pid = client.daemon_pid()
        with open(f"/proc/{pid}/environ", "rb") as file:
            variables = file.read().split(b"\0")
    except OSError, GpulayerError:
        return None
    found = [variable for variable in variables if variable.startswith(b"PATH=")]
    return os.fsdecode(found[0].removeprefix(b"PATH=")) if found else None


def _is_same(one: str, other: str) -> bool:
    """Compare two programs by their real directories, because /bin may be /usr/bin.

    The programs' own links are not followed: an environment's python links to the interpreter that created it.
    """
    return os.path.realpath(os.path.dirname(one)) == os.path.realpath(os.path.dirname(other))


def _is_of_an_environment(path: str) -> bool:
    root = os.path.dirname(os.path.dirname(path))
    return os.path.exists(os.path.join(root, "pyvenv.cfg")) or os.path.isdir(os.path.join(root, "conda-meta"))
