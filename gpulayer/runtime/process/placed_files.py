"""Remember that a bundle or an input is in a sandbox, so that it never overwrites what the job has changed. Blocks.

A service runs again in its sandbox after a reboot, so its files are synced. A batch that starts after a reboot has not
run yet. Its files are therefore written again then, which spares every task a sync.
"""

from __future__ import annotations

from contextlib import suppress

from gpulayer.files.atomic import atomic_write
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.shim.results import sync_tree


def is_placed(context: AttemptContext, marker: str, version: str = "") -> bool:
    with suppress(OSError, ValueError):
        *stored, boot_id = (context.directory / marker).read_text().split()
        return "".join(stored) == version and (boot_id == context.services.boot_id or _is_service(context))
    return False


def mark_placed(context: AttemptContext, marker: str, version: str = "") -> None:
    """Raises OSError."""
    content = f"{version} {context.services.boot_id}\n".lstrip().encode()
    if _is_service(context):
        sync_tree(context.directory / "work")
        atomic_write(context.directory / marker, content)
    else:
        (context.directory / marker).write_bytes(content)


def _is_service(context: AttemptContext) -> bool:
    order = context.services.order(context.id)
    return order is None or order.spec.kind == "service"
