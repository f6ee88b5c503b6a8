"""Complete a repeated snapshot for a new command, which may name files that the earlier job did not have. Blocks."""

import errno
import os
from collections.abc import Iterable

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.making import copy_file
from gpulayer.files.snapshots.manifest import Manifest, stamp_of, write_manifest
from gpulayer.files.snapshots.plan import is_setting
from gpulayer.files.snapshots.private_plan import NAMED_BYTES_MAX
from gpulayer.model.jobs.run.code import OWN_DIRECTORY
from gpulayer.model.units import format_bytes


def add_named_files(root: str, snapshot: str, manifest: Manifest, named: Iterable[str]) -> tuple[Manifest, list[str]]:
    """Copy those files from the project that the snapshot lacks. Return its new manifest, and them. Raises OSError."""
    added = [path for path in named if _is_lacking(snapshot, manifest, path)]
    if sum(os.path.getsize(f"{root}/{path}") for path in added) > NAMED_BYTES_MAX:
        raise OSError(errno.EFBIG, f"the files that its command names have over {format_bytes(NAMED_BYTES_MAX)}")
    for path in added:
        for parent in parents_of(path):
            if not os.path.isdir(f"{snapshot}/{parent}"):
                os.mkdir(f"{snapshot}/{parent}", os.stat(f"{root}/{parent}").st_mode & 0o777 | 0o700)
                manifest.directories.append(parent)
        manifest.files[path] = stamp_of(copy_file(f"{root}/{path}", f"{snapshot}/{path}"))
    manifest = manifest._replace(data=(*manifest.data, *(path for path in added if not is_setting(path))))
    write_manifest(snapshot, manifest)
    return manifest, added


def _is_lacking(snapshot: str, manifest: Manifest, path: str) -> bool:
    # Such as an output in an earlier snapshot, which the command reads where it is.
    if os.path.isabs(path) or path.startswith((f"{OWN_DIRECTORY}/", ".git/")):
        return False
    # A file below a link would be written to the project.
    is_below_entry = any(parent in manifest.links or parent in manifest.files for parent in parents_of(path))
    return not (is_below_entry or os.path.lexists(f"{snapshot}/{path}"))
