"""Remember that a bundle or an input is in a sandbox, so that it never overwrites what the job has changed. Blocks.

A service runs again in its sandbox after a reboot, so its files are synced. A batch that starts after a reboot has not
run yet. Its files are therefore written again then, which spares every task a sync.

The markers describe the working directory, so they are in the sandbox that holds it (inherited_directories.py).
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from gpulayer.files.atomic import atomic_write
from gpulayer.model.jobs.files.directories import KEPT_FILES_MAX
from gpulayer.runtime.process.adoption import is_setup
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.shim import notes
from gpulayer.shim.results import sync_tree

_USED = "used"
# The files that a bundle has not replaced, and those that a copy has left out. A later run reports them at its gate.
KEPT, UNCOPIED = "bundle.kept", "copied.skipped"


def is_placed(context: AttemptContext, marker: str, version: str = "") -> bool:
    return placed_version(context, marker) == version


def placed_version(context: AttemptContext, marker: str) -> str | None:
    """Return the version that a marker records, or None without a valid marker."""
    with suppress(OSError, ValueError):
        *stored, boot_id = (holder_of(context.directory) / marker).read_text().split()
        if boot_id == context.node.boot_id or _is_service(context):
            return "".join(stored)
    return None


def placed_bundle(sandbox: Path) -> str | None:
    """Return the digest of the bundle that was last applied to a sandbox's directory, in whichever boot."""
    with suppress(OSError, ValueError):
        digest, _boot_id = (holder_of(sandbox) / "bundle.done").read_text().split()
        return digest
    return None


def mark_placed(context: AttemptContext, marker: str, version: str = "") -> None:
    """Raises OSError."""
    content = f"{version} {context.node.boot_id}\n".lstrip().encode()
    if _is_service(context):
        sync_tree(context.directory / "work")
        atomic_write(holder_of(context.directory) / marker, content)
    else:
        (context.directory / marker).write_bytes(content)


def note_used(sandbox: Path) -> None:
    """Record that a command or a person is about to work in the sandbox's directory. Raises OSError."""
    (holder_of(sandbox) / _USED).touch()


def has_been_used(sandbox: Path) -> bool:
    """Return whether anything but a bundle and a setup may have written to the sandbox's directory."""
    holder = holder_of(sandbox)
    return (holder / _USED).exists() or any(not is_setup(run.marker) for run in notes.read_all(f"{holder}/runs"))


def save_names(sandbox: Path, kind: str, paths: Sequence[str]) -> None:
    """Raises OSError."""
    shown = [path.encode(errors="replace").decode()[-120:] for path in paths[:KEPT_FILES_MAX]]
    atomic_write(sandbox / kind, json.dumps(shown).encode())


def saved_names(sandbox: Path, kind: str) -> tuple[str, ...]:
    with suppress(OSError, ValueError):
        return tuple(json.loads((sandbox / kind).read_bytes()))
    return ()


def _is_service(context: AttemptContext) -> bool:
    order = context.cluster.order(context.id)
    return order is None or order.spec.kind == "service"
