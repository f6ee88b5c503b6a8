"""Write the report of `gpulayer doctor --gpus` on a host without a daemon: what its GPU drivers answer."""

import os
import platform
import re
import sys
import tempfile
from contextlib import suppress

from gpulayer import __version__
from gpulayer.cli.render import note
from gpulayer.core.diagnosis.host_recording import report_of
from gpulayer.runtime.accelerators.recording import ask_drivers

NAME = "gpulayer-gpu-report.xml"


def write_local_report(seconds_max: float) -> None:
    """Say where the report is, or why there is none."""
    note("no job can test the GPUs without a daemon; recording what their drivers answer")
    try:
        path = _save(report_of(ask_drivers(seconds_max), _versions()))
    except OSError as error:
        note(f"warning: cannot write a report: {error.strerror or error}")
    else:
        note(f"wrote {path}; it has no host names, user names or addresses, so you can attach it to a bug report")


def _versions() -> dict[str, str]:
    system = platform.uname()
    return {
        "version": __version__,
        "python": sys.version.split()[0],
        # A custom kernel may have a user or host name after its number.
        "kernel": re.split(r"[^0-9.]", system.release)[0],
        "is_wsl": str("microsoft" in system.release.lower()).lower(),
        "machine": system.machine,
    }


def _save(report: str) -> str:
    """Use the working directory, unless it is read-only or already has a report. No file is overwritten."""
    with suppress(OSError), open(NAME, "x", encoding="utf-8") as file:
        file.write(report)
        return os.path.abspath(NAME)
    descriptor, path = tempfile.mkstemp(prefix=NAME.removesuffix(".xml") + "-", suffix=".xml")
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(report)
    return path
