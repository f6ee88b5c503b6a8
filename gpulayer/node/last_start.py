"""Record whether a daemon was started with options. It remembers none, so `gpulayer run` must not restart it."""

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from gpulayer.model.locations import HAD_OPTIONS_NAME
from gpulayer.node.config import UpOptions


def has_options(options: UpOptions) -> bool:
    return replace(options, data_dir=None, log_format=None, log_level=None, abandon_state=False) != UpOptions()


def note_start(data_dir: Path, *, has_options: bool) -> None:
    with suppress(OSError):  # a full disk must not stop supervision (P10)
        if has_options:
            (data_dir / HAD_OPTIONS_NAME).touch()
        else:
            (data_dir / HAD_OPTIONS_NAME).unlink()


def needs_its_options(data_dir: Path) -> bool:
    """Return whether a start without options could change the node, such as the address at which peers reach it."""
    if not (data_dir / "cluster.json").exists():
        return False
    if (data_dir / HAD_OPTIONS_NAME).exists():
        return True
    try:  # an old data directory has no such file, and a variable can set the address too
        return (data_dir / "address").read_bytes().strip() != b"127.0.0.1"
    except OSError:
        return False
