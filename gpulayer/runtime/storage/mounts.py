"""Notice that the disk of the data directory is not mounted yet."""

import os
from pathlib import Path

from gpulayer.model.reasons.reason import Reason
from gpulayer.shim import tree

FSTAB = "/etc/fstab"


def missing_disk(data_dir: Path) -> Reason | None:
    """Return why the directory may only look empty. A daemon would otherwise found a new cluster in it."""
    if os.path.exists(data_dir / "node.json"):
        return None
    real = Path(os.path.realpath(data_dir))
    mounted = _mount_points("/proc/self/mounts")
    for point in sorted(_mount_points(FSTAB) - mounted - {"/"}):
        if real.is_relative_to(target := os.path.realpath(point)) and target not in mounted:
            text = f"the data directory {data_dir} is on {point}, which is not mounted"
            return Reason(code="not_mounted", text=text, hint=f"run mount {point}, or remove it from {FSTAB}")
    return None


def _mount_points(table: str) -> set[str]:
    rows = (line.split() for line in os.fsdecode(tree.read(table)).splitlines())
    points = (row[1] for row in rows if len(row) > 2 and not row[0].startswith("#"))
    return {each.replace("\\040", " ") for each in points if each.startswith("/") and "\0" not in each}
