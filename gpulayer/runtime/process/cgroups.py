"""Create one cgroup (v2) per attempt, the most reliable way to find and kill a replica's processes.

Cgroups are optional: without them, processes are found by ancestry and GPULAYER_RUN_ID, and the daemon warns once. Each
cgroup's path is stored in attempt.json, so a daemon that restarts in another cgroup (a different unit, a login session)
still finds it.
"""

import os
from collections.abc import Container
from typing import Literal

from msgspec import Struct

from gpulayer.shim import tree

type CgroupMode = Literal["auto", "off"]


class Unavailable(Struct, frozen=True):
    """The user-facing reason why cgroups cannot be used."""

    reason: str


class CgroupBase(Struct, frozen=True):
    """The parent cgroup of this daemon's attempts."""

    path: str

    def attempt(self, name: str) -> str:
        """Return the path of an attempt's cgroup, which need not exist."""
        return f"{self.path}/{name}"

    def make(self, name: str) -> str:
        """Create an attempt's cgroup and return its path. Raises OSError."""
        path = self.attempt(name)
        tree.remove_cgroup(path)  # an earlier shim of the attempt may have left it; see `tree.renew_cgroup`
        for is_last in (False, True):
            try:
                tree.make_cgroup(path)
                break
            except FileNotFoundError:  # the empty base was removed concurrently
                if is_last:
                    raise
        return path

    def remove_if_empty(self) -> None:
        """Remove the base cgroup if it is empty, so that idle daemons leave nothing behind."""
        try:
            os.rmdir(self.path)
        except OSError:
            pass  # in use, or never created

    def remove_leftovers(self, keep: Container[str]) -> list[str]:
        """Remove the empty cgroups that are not in `keep`, and return their names."""
        try:
            names = sorted(entry.name for entry in os.scandir(self.path) if entry.is_dir(follow_symlinks=False))
        except OSError:
            return []
        return [name for name in names if name not in keep and tree.remove_cgroup(self.attempt(name))]


def prepare(
    name: str, *, mode: CgroupMode = "auto", mountinfo: str | None = None, own: str | None = None
) -> CgroupBase | Unavailable:
    """Check that `<own cgroup>/<name>` is usable. `mountinfo` and `own` override the files in /proc/self."""
    if mode == "off":
        return Unavailable("disabled in the configuration")
    try:
        mount = find_mount(mountinfo if mountinfo is not None else _read("/proc/self/mountinfo"))
        path = own_path(own if own is not None else _read("/proc/self/cgroup"))
    except OSError as error:
        return Unavailable(f"cannot read /proc: {error}")
    if mount is None:
        return Unavailable("cgroup v2 is not mounted")
    if path is None:
        return Unavailable("the daemon is not in a v2 cgroup")
    mount_point, root = mount
    if path == "/.." or path.startswith("/../"):
        return Unavailable(f"the daemon's cgroup {path} is outside this cgroup namespace")
    if root != "/" and path != root and not path.startswith(root + "/"):
        return Unavailable(f"the daemon's cgroup {path} is not under the mounted {root}")
    below = path[len(root) :] if root != "/" else path
    base = f"{mount_point}/{below.strip('/')}".rstrip("/") + f"/{name}"
    try:
        os.mkdir(base, 0o755)
    except FileExistsError:
        pass
    except OSError as error:
        return Unavailable(f"cannot create {base}: {error.strerror}; with systemd, set Delegate=yes")
    # Moving a process needs write access to the target cgroup and to the common ancestor (cgroups(7)).
    for procs in (f"{base}/cgroup.procs", f"{os.path.dirname(base)}/cgroup.procs"):
        if not os.access(procs, os.W_OK):
            return Unavailable(f"cannot write {procs}; with systemd, set Delegate=yes")
    prepared = CgroupBase(base)
    prepared.remove_if_empty()
    return prepared


def find_mount(mountinfo: str, v1_controller: str | None = None) -> tuple[str, str] | None:
    """Return the mount point of cgroup v2 or of a v1 controller, and the cgroup mounted there; see proc(5)."""
    found = None
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split()
        kinds = after.split()
        if v1_controller is None:
            is_wanted = kinds[:1] == ["cgroup2"]
        else:
            is_wanted = kinds[:1] == ["cgroup"] and v1_controller in kinds[-1].split(",")
        if len(fields) >= 5 and is_wanted:
            found = (unescaped(fields[4]), unescaped(fields[3]))  # a later mount hides an earlier one
    return found


def own_path(cgroup: str) -> str | None:
    """Return the path from the `0::/path` line of /proc/<pid>/cgroup."""
    for line in cgroup.splitlines():
        if line.startswith("0::"):
            return line[3:].removesuffix(" (deleted)")
    return None


def unescaped(text: str) -> str:
    """Decode a path in /proc/self/mountinfo."""
    for escaped, character in (("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")):
        text = text.replace(escaped, character)
    return text


def _read(path: str) -> str:
    with open(path) as file:
        return file.read()
