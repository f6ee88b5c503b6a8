"""Tell a deliberate stop of the user's own daemon from a shutdown or a logout, which send the same signal."""

import subprocess
from contextlib import suppress
from pathlib import Path

import trio

from gpulayer.files import own_daemon_record

QUERY_SECONDS_MAX = 3.0
# Each command, and the last word of its output while the host or the user's service manager is stopping.
_QUERIES = (
    (("systemctl", "is-system-running"), (b"stopping",)),
    (("systemctl", "--user", "is-system-running"), (b"stopping",)),
    (("runlevel",), (b"0", b"6")),
)


async def note_signal(data_dir: Path) -> None:
    """Record the stop as deliberate, unless a service manager reports that it is stopping everything."""
    if own_daemon_record.recorded_version(data_dir) is not None and not await _is_everything_stopping():
        await trio.to_thread.run_sync(own_daemon_record.note_stop, data_dir)


async def _is_everything_stopping() -> bool:
    for command, stopping in _QUERIES:
        with suppress(OSError), trio.move_on_after(QUERY_SECONDS_MAX):
            done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
            if done.stdout.strip().rpartition(b" ")[2] in stopping:
                return True
    return False
