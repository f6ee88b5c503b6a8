"""The main program of the bundle. launcher.c starts it as the `gpulayer` command."""

import os
import sys

DIRECTORY = os.path.dirname(sys.executable)
# Allows a rollback without unpacking, and keeps two versions in use from removing each other.
UNUSED_SECONDS_MAX = 7 * 86400


def main() -> int:
    executable = os.environ.pop("_GPULAYER_EXECUTABLE")
    if os.environ.pop("_GPULAYER_UNPACKED", None):
        remove_unused_versions(os.path.dirname(DIRECTORY))
    if sys.argv[1:] == ["--licenses"]:
        from gpulayer.cli.errors import guarded

        return guarded(sys.argv[1:], print_licenses)
    from gpulayer.cli.app import main as run_command

    sys.argv[0] = executable
    return run_command()


def print_licenses() -> int:
    with open(os.path.join(DIRECTORY, "LICENSES.txt"), "rb") as file, open(1, "wb", closefd=False) as output:
        output.write(file.read())
    return 0


def remove_unused_versions(base: str) -> None:
    """Remove the versions that no process runs and that no host has started recently.

    Hosts may share `base` over NFS, and each sees only its own processes. So each host removes its own `used-by` file,
    and the last one removes the directory.
    """
    import re
    import shutil
    import time
    from contextlib import suppress

    running = {DIRECTORY}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            running.add(os.path.dirname(os.readlink(f"/proc/{pid}/exe")))
    own_mark = f"used-by-{os.uname().nodename}"
    for entry in os.scandir(base):
        with suppress(OSError):
            if entry.name.startswith(".partial-") and time.time() - entry.stat().st_mtime > 3600:
                shutil.rmtree(entry.path)
            elif re.fullmatch(r"gpulayer-\S+-[0-9a-f]{16}", entry.name) and entry.path not in running:
                mark = os.path.join(entry.path, own_mark)
                if time.time() - os.stat(mark).st_mtime > UNUSED_SECONDS_MAX:
                    os.unlink(mark)
                    if not any(name.startswith("used-by-") for name in os.listdir(entry.path)):
                        # Rename it first, so that an interrupted removal does not leave a version that looks complete.
                        doomed = os.path.join(base, f".partial-{entry.name}")
                        os.rename(entry.path, doomed)
                        shutil.rmtree(doomed)


if __name__ == "__main__":
    sys.exit(main())
