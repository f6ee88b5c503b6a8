"""Declare the reasons that concern the directory which a service keeps."""

import math

from gpulayer.model.reasons.kind import ReasonKind
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_duration

TITLE = "The files of a service"

WHEN_HOST_IS_BACK = "starts again with its files when its host is back"
_WHEN_CHOSEN = "starts when those nodes are back, or when its owner has chosen a directory"

AWAITS_HOST = ReasonKind(
    code="awaits_host",
    headline="Waiting for the host that has its files",
    meaning=(
        "The replica is stateful, and [waits for the "
        "host](reference/service-files.md#when-its-host-is-down) that has its files."
    ),
    states=("waiting", "unready", "warning"),
    hint="bring the host back; `gpulayer job move TASK --empty` starts it elsewhere without its files",
    next_steps={"waiting": WHEN_HOST_IS_BACK, "unready": WHEN_HOST_IS_BACK},
)


def awaits_host(replica: str, host: str, *, how: str, limit_seconds: float = math.inf) -> Reason:
    """`how` continues `which has its files and`."""
    limit = "" if math.isinf(limit_seconds) else f" up to {format_duration(limit_seconds)}"
    text = f"waits{limit} for {host}, which has its files and {how}"
    return AWAITS_HOST.reason(text, hint=hint_for_absent_host(replica, host))


def hint_for_absent_host(replica: str, host: str) -> str:
    return (
        f"bring {host} back; to start elsewhere from a save, run `gpulayer job files {replica} --load FILE`, "
        f"or without the files, `gpulayer job move {replica} --empty`"
    )


AWAITS_RESTORE = ReasonKind(
    code="awaits_restore",
    headline="Waiting for a choice of its files",
    meaning=(
        "The cluster was restored, and the stateful replica [waits for the other nodes, or for your "
        "choice](operate/recovery.md#stateful-services-after-a-restore) of a directory."
    ),
    states=("waiting", "starting"),
    hint="see `gpulayer status` and `gpulayer job files JOB`",
    next_steps={"waiting": _WHEN_CHOSEN, "starting": _WHEN_CHOSEN},
)

FILES_UNAVAILABLE = ReasonKind(
    code="files_unavailable",
    headline="Its files are not available",
    meaning="The directory that the replica must start with cannot be fetched or stored.",
    states=("assigned", "starting", "backing_off", "stopping", "ended"),
    hint="see `gpulayer job files JOB`",
    next_steps={"starting": "starts when its files can be fetched"},
)

FILES_LOST = ReasonKind(
    code="files_lost",
    headline="Its files are missing",
    meaning=(
        "The directory of the stateful replica is no longer on its node, so the replica [waits for it, for a save, or "
        "for your consent to start empty](reference/service-files.md#when-its-directory-is-missing)."
    ),
    states=("waiting", "assigned", "starting"),
    hint="put the directory back; `gpulayer job files JOB --load FILE` starts it from a save",
    next_steps={"starting": "starts when its directory is back, or when its owner has chosen other files"},
)


def files_lost(replica: str, *, host: str, path: str, resumed: str | None = None) -> Reason:
    first = "put that directory back"
    if resumed is not None:
        first = f"if another node has them, run `gpulayer job files {replica} --load {resumed}`"
    hint = (
        f"{first}; to start from a save, run `gpulayer job files {replica} --load FILE`, "
        f"or without the files, `gpulayer job move {replica} --empty`"
    )
    return FILES_LOST.reason(f"its files are missing on {host}: {path} is gone or empty", hint=hint)


FILES_KEPT = ReasonKind(
    code="files_kept",
    headline="Some files were not replaced or moved",
    meaning=(
        "An update has [not replaced files](reference/service-files.md#updates) that the service had "
        "changed, or a move has "
        "left some out."
    ),
    states=("warning",),
    hint="to use the bundle's version of a file, copy it with `gpulayer job cp`",
)

MOVE_FAILED = ReasonKind(
    code="move_failed",
    headline="Its move has failed",
    meaning=(
        "The directory could not be copied, so the stateful replica [stays on its "
        "node](reference/service-files.md#move-to-another-node)."
    ),
    states=("warning",),
    hint="fix the cause, and run `gpulayer job move` again",
)


def move_failed(replica: str, *, source: str, target: str, cause: Reason) -> Reason:
    return MOVE_FAILED.reason(
        f"the move to {target} has failed, so it stays on {source}: {cause.text}",
        hint=f"fix that and move it again; `gpulayer job move {replica} {source}` clears this warning",
    )


NEW_DIRECTORY = ReasonKind(
    code="new_directory",
    headline="Started without its earlier files",
    meaning=(
        "The replica could not start in the directory that it had inherited, and has [tried a new "
        "one](reference/service-files.md#if-it-cannot-start-in-its-directory)."
    ),
    states=("warning",),
    hint="see `gpulayer job files JOB`",
)


def in_new_directory(replica: str, *, earlier_attempt: int, restore_command: str | None) -> Reason:
    text = f"it could not start in the directory of attempt {earlier_attempt}, so it has a new one, without those files"
    hint = f"see `gpulayer job logs {replica} --previous` for the cause"
    if restore_command is not None:
        hint += f"; `{restore_command}` puts the files back"
    return NEW_DIRECTORY.reason(text, hint=hint)


def back_in_earlier_directory(replica: str, *, earlier_attempt: int) -> Reason:
    text = f"it could not start in a new directory either, so it is back in that of attempt {earlier_attempt}"
    return NEW_DIRECTORY.reason(text, hint=f"`gpulayer job stop {replica}` tries a new directory again")
