"""gpulayer job diff."""

import os
import re
import shlex
import sys
from collections.abc import Iterator

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica
from gpulayer.cli.render import note, print_json
from gpulayer.client.internal import transport_of
from gpulayer.model.errors import InvalidRequest, Refused, escaped
from gpulayer.model.jobs.run.code import changed_text
lazy from gpulayer.client.run.code_diff import code_diff
lazy from gpulayer.wire.api.responses.code_diff import CodeDiffJson


@Help(
    examples={
        "Show what a trial has changed.": "gpulayer job diff best",
        "Turn the project's code into the trial's.": "gpulayer job diff best . | git apply",
        "Compare it with another trial.": "gpulayer job diff best baseline",
    },
    arguments="[OTHER]",
)
def job_diff(
    job: JobOrReplica, other: str | None = None, /, *, json: Json = False, connection: Connection = LOCAL
) -> int:
    """Print the code that a job from run --snapshot was submitted with, as a patch against its commit.

    The patch has the files that Git does not ignore, including new ones. Other differences are named on standard
    error. The exit code is 1 if the patch lacks a file that has been overwritten since the submit.

    Parameters
    ----------
    other
        Compare with the code of this job instead. The patch then turns that code into the first job's. With `.`,
        compare with the project as it is now. A patch that would overwrite uncommitted work goes only to a terminal.
    """
    other_name = other if other is None or other == "." else _with_dot(other, connection)
    diff = code_diff(transport_of(connection.client()), _with_dot(job, connection), other_name)
    if other == "." and not f"{os.getcwd()}/".startswith(f"{diff['project']}/"):
        raise InvalidRequest(f"this is not the project of {job}", hint=_way_back(job, diff))
    if json:
        print_json(diff)
    elif diff["uncommitted"] and not sys.stdout.isatty():
        raise Refused(_overwrites(diff), hint=f"put it aside, and repeat the command: {_stash(diff)}")
    else:
        sys.stdout.buffer.write(diff["patch"].encode("utf-8", "surrogateescape"))
        sys.stdout.flush()
        base = "the project" if other == "." else other or f"the commit {diff['commit']:.12}"
        for text in _notes(diff, job, base):
            note(text)
    return 1 if diff["lost"] else 0


def _with_dot(text: str, connection: Connection) -> str:
    """Spell a task as JOB.N, also if it was given by its number."""
    job, task = job_and_replica(text, connection)
    return job if task is None else f"{job}.{task}"


def _notes(diff: CodeDiffJson, job: str, base: str) -> Iterator[str]:
    if not diff["patch"]:
        yield f"the patch against {base} is empty"
    if diff["not_included"]:
        yield f"note: these may differ too, but are not in the patch: {changed_text(diff['not_included'])}"
    if diff["lost"]:
        names = changed_text(diff["lost"])
        yield f"warning: the patch lacks files that have since changed in the snapshot and in the project: {names}"
    if diff["uncommitted"]:
        yield f"warning: {_overwrites(diff)}"
    if diff["has_moved_on"]:
        yield f"warning: the project has changed since {base}, so applying this patch may not give the job's code"
        yield f"  to get that code: {_way_back(job, diff)}"
    if not sys.stdout.isatty():
        yield from _notes_for_apply(diff)


def _overwrites(diff: CodeDiffJson) -> str:
    return f"the patch would overwrite uncommitted work in {changed_text(diff['uncommitted'])}"


def _stash(diff: CodeDiffJson) -> str:
    # Git would take a name such as a[1].py for a pattern, and stash a1.py too.
    paths = [f":(literal){path}" if re.search(r"^:|[*?\[\\]", path) else path for path in diff["uncommitted"]]
    return _in_root(diff, shlex.join(["git", "stash", "push", "-u", "--", *paths]))


def _way_back(job: str, diff: CodeDiffJson) -> str:
    return _in_root(diff, f"gpulayer job diff {shlex.quote(job)} . | git apply")


def _in_root(diff: CodeDiffJson, command: str) -> str:
    root = diff["project"]
    return escaped(command if os.getcwd() == root else f"(cd {shlex.quote(root)} && {command})")


def _notes_for_apply(diff: CodeDiffJson) -> Iterator[str]:
    root = diff["project"]
    here = os.getcwd()
    paths = (*diff["added"], *diff["modified"], *diff["deleted"])
    if here.startswith(f"{root}/") and not all(f"{root}/{path}".startswith(f"{here}/") for path in paths):
        yield escaped(
            f"warning: git apply skips the files outside this directory; use git -C {shlex.quote(root)} apply"
        )
