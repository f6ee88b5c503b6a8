"""Remove a succeeded trial's copies of the project's ignored weights, so that 100 trials do not keep 100 copies.

They are listed as those of an ended task are, and a reader gets the project's files instead (task_frames.py). A rerun
takes missing data from the project anyway, and warns if that has changed (making.py).
"""

import json
import os
from pathlib import Path

from gpulayer.files.jobs.project import parents_of
from gpulayer.files.snapshots.frozen_code import size_of
from gpulayer.files.snapshots.git_program import ignored_among
from gpulayer.files.snapshots.manifest import REMOVED_PATH, has_stamp, read_manifest
from gpulayer.files.snapshots.outputs import written_in
from gpulayer.files.snapshots.plan import LARGE_BYTES, WEIGHTS_SUFFIXES
from gpulayer.files.transfers.git_tree import tracked_paths
from gpulayer.model.jobs.run.snapshot_paths import project_around

_CONFIGURATION_BYTES_MAX = 2**16


def remove_spare_weights(snapshot: str) -> None:
    """Raises OSError."""
    snapshot = os.path.realpath(snapshot)
    project = project_around(snapshot)
    manifest = read_manifest(snapshot)
    data = manifest.files.keys() & manifest.data
    weights = [path for path in data if path.endswith(WEIGHTS_SUFFIXES) or size_of(path, manifest) >= LARGE_BYTES]
    if not weights:
        return
    # A result such as out/best.pt may be a link to one of the copies.
    results = list(written_in(snapshot))
    targets = {os.path.realpath(each.source) for each in results if os.path.islink(each.source)}
    # A configuration, such as an adapter's or args.yaml, may have the absolute path of its base.
    texts = (Path(each.source).read_bytes() for each in results if _is_small_file(each.source))
    configurations = {text for text in texts if os.fsencode(snapshot) in text}
    # A trial that has saved only a new head needs the body beside it.
    written_tops = {_top_of(each.path) for each in results}
    spare = []
    for path in sorted(ignored_among(project, weights) - tracked_paths(project)):
        copy = f"{snapshot}/{path}"
        is_linked_to = any(f"{snapshot}/{each}" in targets for each in (*parents_of(path), path))
        top = os.fsencode(f"{snapshot}/{path.partition('/')[0]}")
        if _top_of(path) in written_tops or any(top in each for each in configurations):
            continue
        # The job may have replaced a directory by a link to the project's own.
        is_own_copy = os.path.realpath(copy) == copy and not is_linked_to
        stamp = manifest.files[path]
        if is_own_copy and has_stamp(copy, stamp) and has_stamp(f"{project}/{path}", stamp):
            spare.append(path)
    if spare:
        with open(f"{snapshot}/{REMOVED_PATH}", "w") as file:
            json.dump(spare, file)
    for path in spare:
        os.unlink(f"{snapshot}/{path}")


def _top_of(path: str) -> str:
    return os.path.dirname(path).partition("/")[0]


def _is_small_file(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) <= _CONFIGURATION_BYTES_MAX
