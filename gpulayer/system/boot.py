"""Tell one boot of this host from another."""

import sys
from contextlib import suppress
lazy import subprocess

if sys.platform == "win32":
    lazy import winreg


def boot_id() -> bytes | None:
    """Return a value that changes when the system starts, or None if it has none."""
    with suppress(OSError):
        if sys.platform == "win32":
            path = r"SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management\PrefetchParameters"
            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
                return str(winreg.QueryValueEx(key, "BootId")[0]).encode()
        elif sys.platform == "darwin":
            with suppress(subprocess.SubprocessError):
                command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
                return subprocess.run(command, capture_output=True, check=True, timeout=5).stdout.strip() or None
        else:
            with open("/proc/sys/kernel/random/boot_id", "rb") as file:
                return file.read().strip()
    return None
