"""Remember that this node has produced a whole backup, for `gpulayer doctor`. No function raises."""

import os
from contextlib import suppress
from pathlib import Path

FILE_NAME = "backed-up"


def mark_backup(data_dir: Path) -> None:
    with suppress(OSError):
        (data_dir / FILE_NAME).touch(mode=0o600)


def has_backup(data_dir: Path) -> bool:
    return os.path.exists(data_dir / FILE_NAME)
