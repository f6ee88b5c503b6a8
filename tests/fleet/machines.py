"""Debian hosts with a real systemd and sshd, each in its own namespaces, and a control machine that runs Ansible.

The hosts boot from overlays of one cached debootstrap tree. Needs root; a missing program skips the test.
"""

import ctypes
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.hosts.network import Host, Lan, missing
from tests.integration.daemon import wait_for
from tests.platforms.tools import CACHE, REPOSITORY, run

PLAYBOOK = REPOSITORY / "deploy/ansible/gpulayer.yml"
# Where .ci/run installs ansible-core.
ANSIBLE = CACHE / "ansible/bin/ansible-playbook"
GPULAYER = "/usr/local/bin/gpulayer"
PLAY_SECONDS_MAX = 500
PACKAGES = "systemd,systemd-sysv,dbus,python3,openssh-server,sudo"


def debian() -> Path:
    root = CACHE / "debian-host"
    if not (root / ".created").exists():
        if not shutil.which("debootstrap"):
            pytest.skip("needs debootstrap")
        shutil.rmtree(root, ignore_errors=True)
        run("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", root)
        (root / ".created").touch()
    return root


def _own_systemd_cgroups() -> list[Path]:
    """Return this process's cgroup in each hierarchy in which systemd tracks its units."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    found = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, place, kind, options = line.split()[:4]
        if kind == "cgroup2":
            found.append(Path(place + own[""]))
        elif kind == "cgroup" and "name=systemd" in options:
            found.append(Path(place + own["name=systemd"]))
    return found


def _remove_cgroup(path: Path) -> bool:
    for directory, _, _ in os.walk(path, topdown=False):
        with suppress(OSError):
            os.rmdir(directory)
    return not path.exists()


class Machine:
    """One booted host, whose user `operator` may log in with the control machine's key and use sudo."""

    def __init__(self, name: str, host: Host, place: Path, key: str, cleanup: ExitStack) -> None:
        self.name, self.host, self.address = name, host, host.address
        self.root, self.written = place / "root", place / "upper"
        for directory in (self.root, self.written, place / "work"):
            directory.mkdir(parents=True)
        layers = f"lowerdir={debian()},upperdir={self.written},workdir={place}/work"
        run("mount", "-t", "overlay", "gpulayer-test", "-o", layers, self.root)
        cleanup.callback(run, "umount", "-l", self.root)
        run("chroot", self.root, "useradd", "--create-home", "--no-user-group", "--password=*", "operator")
        self.write("/home/operator/.ssh/authorized_keys", key)
        self.write("/etc/sudoers.d/operator", "operator ALL=(ALL) NOPASSWD: ALL\n")
        self.write("/etc/hostname", f"{name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {name}\n")
        self.write("/etc/resolv.conf", "")
        self.write("/etc/machine-id", os.urandom(16).hex() + "\n")
        for timer in ("apt-daily.timer", "apt-daily-upgrade.timer"):
            (self.root / "etc/systemd/system" / timer).symlink_to("/dev/null")
        # In one cgroup, each systemd would take the units of the others for its own.
        cgroups = [parent / host.namespace for parent in _own_systemd_cgroups()]
        for cgroup in cgroups:
            cgroup.mkdir()
            cleanup.callback(wait_for, lambda cgroup=cgroup: _remove_cgroup(cgroup))
        enter = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in cgroups)
        boot = ["systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={host.namespace}"]
        boot += ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=pipe"]
        boot += [f"--network-namespace-path=/run/netns/{host.namespace}"]
        self._console = place / "console"
        with self._console.open("w") as log:
            command = ["sh", "-c", enter + 'exec "$@"', "sh", *boot]
            self._nspawn = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        cleanup.callback(self._end)

    def wait_until_booted(self) -> None:
        def has_sshd() -> bool:
            assert self._nspawn.poll() is None, self._console.read_text()
            return bool(self.init_pid()) and self.run("systemctl", "is-active", "ssh", check=False) == "active"

        wait_for(has_sshd, what=self._console.read_text)

    def init_pid(self) -> int:
        for pid in self.host.pids():
            with suppress(OSError):
                status = Path(f"/proc/{pid}/status").read_text()
                if re.search(r"^Name:\tsystemd$.*^NSpid:[^\n]*\t1$", status, re.MULTILINE | re.DOTALL):
                    return pid
        return 0

    def _end(self) -> None:
        self.host.power_off()
        try:
            self._nspawn.wait(30)
        finally:
            self._nspawn.kill()

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def run(self, *command: str, check: bool = True, **options) -> str:
        enter = ("nsenter", f"--target={self.init_pid()}", "--mount", "--pid", "--net", "--uts", "--ipc")
        clean = ("env", "-i", "PATH=/usr/sbin:/usr/bin")
        return run(*enter, *clean, *command, check=check, **options).stdout.strip()

    def ask(self, *arguments: str):
        return json.loads(self.run(GPULAYER, *arguments, "--json"))

    def unit(self, name: str) -> str:
        """Return a property of the daemon's unit."""
        return self.run("systemctl", "show", "--value", f"--property={name}", "gpulayer")


@dataclass
class Played:
    code: int
    output: str

    @property
    def changed(self) -> dict[str, int]:
        recap = re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+)", self.output, re.MULTILINE)
        return {host: int(count) for host, count in recap}

    def succeeded(self) -> Played:
        assert self.code == 0, self.output[-6000:]
        return self

    def failed_with(self, text: str) -> Played:
        assert self.code != 0, self.output[-6000:]
        assert text in self.output, self.output[-6000:]
        return self


class Fleet:
    def __init__(self, count: int, place: Path, cleanup: ExitStack) -> None:
        if reason := missing():
            pytest.skip(reason)
        if not (ANSIBLE.exists() and shutil.which("systemd-nspawn") and shutil.which("ssh")):
            pytest.skip("needs Ansible, systemd-nspawn and ssh, which .ci/run full installs")
        self.place = place
        # pytest's paths may be too long for a socket.
        self._sockets = cleanup.enter_context(tempfile.TemporaryDirectory())
        lan = cleanup.enter_context(Lan(count + 1))
        self.control = lan.hosts[-1]
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", place / "key")
        key = (place / "key.pub").read_text()
        self.machines = [
            Machine(f"gpu{host.number}", host, place / str(host.number), key, cleanup) for host in lan.hosts[:-1]
        ]
        for machine in self.machines:
            machine.wait_until_booted()

    def play(self, machines: list[Machine], file: Path, *options: str, kill_when=None, **variables) -> Played:
        """Run the playbook on an inventory of these machines, in this order, or until `kill_when` returns true."""
        hosts = {machine.name: {"ansible_host": machine.address} for machine in machines}
        variables |= {"gpulayer_file": os.path.relpath(file, self.place), "ansible_user": "operator"}
        variables |= {"ansible_ssh_private_key_file": str(self.place / "key")}
        variables |= {"ansible_python_interpreter": "/usr/bin/python3"}
        inventory = self.place / "inventory.json"
        inventory.write_text(json.dumps({"gpulayer": {"hosts": hosts, "vars": variables}}))
        env = {
            "ANSIBLE_HOME": str(self.place / "ansible"),
            "ANSIBLE_LOG_PATH": str(self.place / "ansible.log"),
            "ANSIBLE_SSH_COMMON_ARGS": f"-F none -o UserKnownHostsFile={self.place}/known_hosts",
            # Every fleet has the same addresses, so they must not share ssh's connections.
            "ANSIBLE_SSH_CONTROL_PATH_DIR": self._sockets,
            "ANSIBLE_HOST_KEY_CHECKING": "false",
            "LC_ALL": "C.UTF-8",
        }
        command = self.control.inside(str(ANSIBLE), "-i", str(inventory), str(PLAYBOOK), *options)
        output = self.place / "output"
        with output.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command, env=os.environ | env, cwd=self.place, **streams)
        try:
            if kill_when:
                wait_for(kill_when, PLAY_SECONDS_MAX, what=output.read_text)
            else:
                process.wait(PLAY_SECONDS_MAX)
        finally:
            if process.poll() is None:  # Ansible's workers and ssh have sessions of their own
                self.control.power_off()
                self.control.power_on()
        return Played(process.wait(), output.read_text())

    @contextmanager
    def on_the_network(self) -> Iterator[None]:
        """Move this thread to the control machine's network. Threads that it starts meanwhile stay there."""
        setns = ctypes.CDLL(None).setns
        with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{self.control.namespace}") as control:
            assert setns(control.fileno(), 0) == 0
            try:
                yield
            finally:
                assert setns(own.fileno(), 0) == 0
