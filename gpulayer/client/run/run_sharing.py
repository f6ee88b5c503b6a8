"""Plan the snapshot of a job, from its project's settings and the options of `run`. Blocks."""

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice

from gpulayer.files.jobs.project import NO_OPTIONS, Project, Sharing, is_output, parents_of, project_of, settings_of
from gpulayer.files.snapshots.declaration import declared_links, declared_outputs, named_paths
from gpulayer.files.snapshots.manifest import read_manifest
from gpulayer.files.snapshots.plan import ENTRIES_MAX, Plan
from gpulayer.files.snapshots.private_plan import private_plan_of, take_copied_outputs
from gpulayer.files.transfers.git_tree import is_ignored_by_git
from gpulayer.model.errors import InvalidRequest, escaped
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, changed_text, is_source

# They say where the user is or has been, and not what the command reads.
_PLACES = ("PWD", "OLDPWD")
_RESUME = re.compile(r"(?<![a-z])(?<!no[-_])resume", re.IGNORECASE)
_ADVISED_MAX = 8


def planned(
    spec: JobSpec, variables: Mapping[str, str], checkpoint: str | None, options: Sharing, *, is_new: bool = False
) -> tuple[Project, Plan]:
    """Only a job that `is_new` is refused for earlier outputs. Raises InvalidRequest and OSError."""
    directory = os.path.realpath(spec.workdir or "")
    project = project_of(directory)
    settings = settings_of(project, directory)
    sharing = settings.with_options(options)

    def plan_in(root: str) -> Plan:
        saves = None if checkpoint is None else os.path.relpath(os.path.join(directory, checkpoint), root)
        outputs = declared_outputs(root, sharing.outputs)
        links = declared_links(root, sharing.links)
        values = [value for name, value in (*variables.items(), *spec.env) if name not in _PLACES]
        words = [*spec.argv, *(value for value in values if value.startswith(f"{root}/"))]
        named = named_paths(words, directory, root)
        wanted = options.copied_outputs if is_new and not settings.has_outputs else (root,)
        plan = private_plan_of(root, outputs, named, saves, links, settings.path or f"{root}/pyproject.toml", wanted)
        take_copied_outputs(root, plan, options.copied_outputs)
        return plan

    if directory == project.root or not is_ignored_by_git(directory):
        plan = plan_in(project.root)
        copied_directories = set(plan.directories) - {each.rstrip("/") for each in plan.left_out}
        if directory == project.root or os.path.relpath(directory, project.root) in copied_directories:
            return project, plan
    # The repository ignores this directory, as a home directory in Git ignores most. A link to it would freeze nothing.
    return Project(directory, is_git=False), plan_in(directory)


def refuse_redirected_data(argv: Sequence[str], root: str, plan: Plan) -> None:
    """Whoever writes $PWD/models/best.pt may expect that file in the project, and a prune would delete it."""
    for word in re.findall(rf"""(?<![^\s'"=:,(>])(?:{re.escape(root)})?/[^\s'":;,&|<>()]*""", " ".join(argv)):
        path = os.path.relpath(os.path.realpath(word), root)
        if {".", "..", ".git", OWN_DIRECTORY, *plan.links}.isdisjoint((*parents_of(path), path)):
            below = (each for each in plan.copies if f"{each}/".startswith(f"{path}/"))
            if not any(is_source(each) or os.access(f"{root}/{each}", os.X_OK) for each in below):
                hint = "to use the project's files, give their directory to --link; otherwise write a relative path"
                raise InvalidRequest(escaped(f"{word} would lead into the job's snapshot, not the project"), hint=hint)


def resume_notes(spec: JobSpec, root: str, plan: Plan) -> Iterator[str]:
    """Say whether the job starts with earlier outputs. Any program may look for its checkpoint there."""
    if empty := _outputs_around(plan.left_out, plan.outputs, root, spec):
        kind = "warning" if any(map(_RESUME.search, spec.argv)) else "note"
        text = f"it starts without the earlier outputs in {changed_text(empty)}"
        yield escaped(f"{kind}: {text}; to resume from them, give gpulayer run: {_options('--copy-output', empty)}")


def _outputs_around(paths: Iterable[str], patterns: Sequence[str], root: str, spec: JobSpec) -> list[str]:
    """Return the outermost outputs that have these paths, as seen from the job's directory."""
    lineages = ([*parents_of(path), path] for path in (each.removesuffix("/") for each in paths))
    tops = {next((each for each in lineage if is_output(each, patterns)), None) for lineage in lineages}
    found = sorted(f"{root}/{top}" for top in tops if top and _has_files(f"{root}/{top}"))
    return [os.path.relpath(path, os.path.realpath(spec.workdir or "")) for path in found]


def _options(option: str, paths: Sequence[str]) -> str:
    return shlex.join(word for path in paths[:_ADVISED_MAX] for word in (option, path))


def _has_files(path: str) -> bool:
    return os.path.isfile(path) or any(names for _, _, names in islice(os.walk(path), ENTRIES_MAX))


def options_of(snapshot: str | None) -> Sharing:
    """Return the options that an earlier job's snapshot was made with."""
    if snapshot is not None:
        with suppress(OSError):
            return read_manifest(snapshot).options
    return NO_OPTIONS
