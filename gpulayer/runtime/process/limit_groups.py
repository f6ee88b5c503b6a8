"""Find where this daemon can enforce memory, CPU and process limits, and describe the cgroups of one attempt.

With cgroup v1, the groups are below the daemon's own. With v2, they are beside it: a cgroup that passes controllers
down can hold no process, so systemd could not start the daemon again while a limited replica runs (decision 0047).
"""

import errno
import os
from collections.abc import Container, Mapping

from msgspec import Struct

from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import CGROUP_UNAVAILABLE
from gpulayer.model.units import MILLI
from gpulayer.runtime.process.cgroups import CgroupBase, CgroupMode, find_mount
from gpulayer.shim import limits, tree
from gpulayer.shim.limits import Group

CONTROLLERS = ("cpu", "memory", "pids")
CPU_PERIOD_MICROSECONDS = 100_000
_DELEGATE = "run the daemon as root, or in a unit from gpulayer systemd"


class Hierarchy(Struct, frozen=True):
    base: CgroupBase
    is_v2: bool


class LimitGroups(Struct, frozen=True):
    usable: Mapping[str, Hierarchy] = {}
    """By controller."""
    unenforced: tuple[tuple[str, str], ...] = ()
    """The other controllers, each with the reason."""

    @property
    def bases(self) -> set[CgroupBase]:
        return {each.base for each in self.usable.values()}

    def obstacle(self, needs: Requirements, node_name: str) -> Reason | None:
        """Return why a job's limits cannot be enforced. The leader may have placed it before a daemon restart."""
        why = next((why for controller, why in self.unenforced if controller in needs.limits), None)
        return None if why is None else CGROUP_UNAVAILABLE.reason(f"{node_name} cannot enforce limits: {why}")

    def of(self, attempt: str, needs: Requirements) -> list[Group]:
        """Return an attempt's groups. A container has none, because its engine enforces the limits."""
        groups: dict[str, Group] = {}
        for controller in needs.limits if needs.image is None else ():
            if (hierarchy := self.usable.get(controller)) is None:
                raise OSError(errno.ENOTSUP, f"the {controller} limit cannot be enforced")
            path = hierarchy.base.attempt(attempt)
            group = groups.setdefault(path, Group(path, {}, []))
            group.settings.update(_settings(controller, needs, is_v2=hierarchy.is_v2))
            group.enable.extend([controller] if hierarchy.is_v2 else [])
        return list(groups.values())

    def remove(self, attempt: str) -> None:
        """Remove an attempt's groups, which its shim leaves behind if it is killed."""
        limits.remove(Group(base.attempt(attempt), {}, []) for base in self.bases)

    def remove_leftovers(self, keep: Container[str]) -> None:
        for base in self.bases:
            base.remove_leftovers(keep)
            base.remove_if_empty()


def _settings(controller: str, needs: Requirements, *, is_v2: bool) -> dict[str, str]:
    if controller == "pids":
        return {"pids.max": str(needs.pids_limit)}
    if controller == "cpu":
        quota = (needs.cpu_limit_milli or 0) * CPU_PERIOD_MICROSECONDS // MILLI
        period = CPU_PERIOD_MICROSECONDS
        if is_v2:
            return {"cpu.max": f"{quota} {period}"}
        return {"cpu.cfs_period_us": str(period), "cpu.cfs_quota_us": str(quota)}
    # Without swap, a run that exceeds its limit ends instead of slowing the host down.
    size = str((needs.memory_limit_mib or 0) * 2**20)
    if is_v2:
        return {"memory.max": size, "memory.swap.max": "0"}
    return {"memory.limit_in_bytes": size, "memory.memsw.limit_in_bytes": size}


def detect(name: str, *, mode: CgroupMode = "auto", proc: str = "/proc/self") -> LimitGroups:
    """Check each controller, without changing anything. `name` becomes the parent of this daemon's groups."""
    mountinfo, own = (os.fsdecode(tree.read(f"{proc}/{file}")) for file in ("mountinfo", "cgroup"))
    found = {
        each: "cgroups are disabled in the configuration" if mode == "off" else _hierarchy(each, name, mountinfo, own)
        for each in CONTROLLERS
    }
    return LimitGroups(
        usable={controller: each for controller, each in found.items() if isinstance(each, Hierarchy)},
        unenforced=tuple((controller, each) for controller, each in found.items() if isinstance(each, str)),
    )


def _hierarchy(controller: str, name: str, mountinfo: str, own: str) -> Hierarchy | str:
    """Return where the controller can be used, or why it cannot."""
    paths = {
        key: path for _, keys, path in (line.split(":", 2) for line in own.splitlines()) for key in keys.split(",")
    }
    is_v2 = controller not in paths
    mount = find_mount(mountinfo, None if is_v2 else controller)
    if mount is None or (path := paths.get("" if is_v2 else controller)) is None:
        return f"the {controller} controller is not mounted"
    mount_point, root = mount
    below = os.path.relpath(path, root)
    if ".." in (*path.split("/"), *below.split("/")):
        return f"the daemon's cgroup {path} is outside the mounted hierarchy"
    home = os.path.normpath(f"{mount_point}/{os.path.dirname(below) if is_v2 else below}")
    if not all(os.access(each, os.W_OK) for each in (home, f"{home}/cgroup.procs")):
        return f"cannot write {home}; {_DELEGATE}"
    if is_v2 and controller.encode() not in tree.read(f"{home}/cgroup.controllers").split():
        return f"{home} does not have the {controller} controller; {_DELEGATE}"
    # Only the host's root cgroup, which has no cgroup.type, may have both processes and controllers for its children.
    if is_v2 and os.path.exists(f"{home}/cgroup.type") and tree.read(f"{home}/cgroup.procs").strip():
        return f"{home} holds processes, as in a container; move them and the daemon into a cgroup below it"
    return Hierarchy(CgroupBase(f"{home}/{name}"), is_v2)
