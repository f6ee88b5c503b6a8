"""Check for surroundings that limit the daemon: a container without privileges, SELinux, and logind's clean-up."""

import os
import pwd
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from gpulayer.model.nodes.finding import Finding
from gpulayer.shim import tree

# logind spares the files of system users.
REGULAR_UID_MIN = 1000
# The inode of the host's pid namespace, which is fixed (PROC_PID_INIT_INO).
_HOST_PID_NAMESPACE = "pid:[4026531836]"
_FALSE = ("no", "false", "off", "0")


def is_plain_container(root: Path = Path("/")) -> bool:
    """Return whether this process is in a container that does not run systemd."""
    with suppress(OSError):
        return os.readlink("/proc/self/ns/pid") != _HOST_PID_NAMESPACE and not (root / "run/systemd/system").is_dir()
    return False


def is_wsl() -> bool:
    """Return whether this is a distribution under WSL. sudo and ssh drop the variable, and containers lack the path."""
    return "WSL_DISTRO_NAME" in os.environ or os.path.isdir("/run/WSL")


def should_have_cgroups(pid: int) -> bool:
    """Return whether a daemon's lack of cgroups is a fault. An ordinary account's shell has none to give."""
    return os.geteuid() == 0 or "/gpulayer.service" in _text(Path(f"/proc/{pid}/cgroup"))


def check_container(*, unavailable: Sequence[str]) -> Iterator[Finding]:
    always = ("a restart of the daemon by systemd", "seeing other containers' GPU processes")
    text = f"this is a container without systemd; unavailable here: {', '.join((*always, *unavailable))}"
    yield Finding("host", "skipped", text, 'see "A rented container" in docs/operate/install.md')


def check_selinux(program: str, root: Path = Path("/")) -> Iterator[Finding]:
    """Check that systemd may execute `program`. SELinux denies it the files in home directories."""
    paths = (program, os.path.realpath(program))
    homes = (path for path in paths if any(map(Path(path).is_relative_to, ("/home", "/root", "/var/home"))))
    if _text(root / "sys/fs/selinux/enforce").strip() == "1" and (path := next(homes, None)):
        text = f"SELinux does not let systemd execute {path}, so the unit fails with 203/EXEC"
        yield Finding("host", "warning", text, "install gpulayer and its Python under /opt or /usr/local")


def check_shared_memory(uid: int, root: Path = Path("/")) -> Iterator[Finding]:
    """Check the host's /dev/shm, which the jobs of a daemon with this `uid` use unless they have an account."""
    directories = (root / "usr/lib/systemd/logind.conf.d", root / "etc/systemd/logind.conf.d")
    drop_ins = sorted((path for each in directories for path in each.glob("*.conf")), key=lambda path: path.name)
    text = "\n".join(map(_text, (root / "etc/systemd/logind.conf", *drop_ins)))
    setting = ["yes", *re.findall(r"^[ \t]*RemoveIPC\s*=\s*(\w+)", text, re.MULTILINE)][-1]
    if uid < REGULAR_UID_MIN or not (root / "run/systemd/users").is_dir() or setting.lower() in _FALSE:
        return
    with suppress(KeyError):
        if not (root / "var/lib/systemd/linger" / (user := pwd.getpwuid(uid).pw_name)).exists():
            text = f"logind deletes the files of {user} in /dev/shm at logout, which crashes a starting NCCL"
            yield Finding("host", "warning", text, f"run: loginctl enable-linger {user}")


def _text(path: Path) -> str:
    return os.fsdecode(tree.read(str(path)))
