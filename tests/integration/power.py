"""Play a power cut of a daemon's host, without root: no process survives, and the next start sees another boot."""

import os

from gpulayer.shim.linux import boot_id
from tests.integration.daemon import end_process, standing_still, wait_for

# The boot's id is only in small notes. A job's own files may be large, and must stay as they are.
NOTE_BYTES_MAX = 64 * 1024


def cut_power(daemon):
    shims = daemon.shims_on_host()
    with standing_still(shims):  # a shim must not record the exit of its command
        if daemon.is_running:
            daemon.kill9()
        for pid in (*daemon.runs_on_host(), *shims, *daemon.gateway_workers()):
            end_process(pid)
    wait_for(lambda: not daemon.kill_all_on_host())
    _age_notes(daemon.data_dir)


def _age_notes(data_dir):
    """Give the notes of this boot another boot's id, and keep their times."""
    this_boot = boot_id().encode()
    earlier_boot = os.urandom(4).hex().encode() + this_boot[8:]
    for path in (*data_dir.iterdir(), *(data_dir / "sandboxes").rglob("*")):
        if path.is_symlink() or not path.is_file() or (before := path.stat()).st_size > NOTE_BYTES_MAX:
            continue
        if this_boot in (content := path.read_bytes()):
            path.write_bytes(content.replace(this_boot, earlier_boot))
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
