"""A Debian host under QEMU's software emulation, with its own kernel, systemd and cgroup v2.

Killing QEMU loses the guest's unsynced data, as a power cut does. The guest can reach nothing outside itself.
"""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
import time

import pytest

from tests.platforms.tools import CACHE, REPOSITORY, conda_environment, run
from tests.root import require_root

PACKAGES = (
    "systemd,systemd-sysv,udev,dbus,python3,iproute2,procps,openssh-server,nfs-kernel-server,linux-image-cloud-amd64"
)
PROGRAMS = ("qemu-system-x86_64", "debootstrap", "mkfs.ext4", "ssh")
SECONDS_MAX = 400
# Debian's own Python is too old for gpulayer, and runs only the jobs.
PYTHON = "opt/python"
LIBRARY = f"{PYTHON}/lib/python3.15/site-packages"
FILES = {
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n",
    "etc/systemd/network/wired.network": "[Match]\nName=e*\n[Network]\nDHCP=ipv4\n",
    "etc/fstab": "/dev/vdb /mnt/second-disk ext4 nofail 0 0\n127.0.0.1:/srv/nfs /mnt/nfs nfs4 defaults 0 0\n",
    "etc/exports": "/srv/nfs 127.0.0.1(rw,root_squash,no_subtree_check)\n",
    "etc/nfs.conf.d/quick.conf": "[nfsd]\ngrace-time=10\nlease-time=10\n",
    # Emulation is many times slower than any host.
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultTimeoutStartSec=400\nDefaultDeviceTimeoutSec=400\n",
    "etc/systemd/system/gpulayer.service.d/slow.conf": "[Service]\nTimeoutStartSec=400\nWatchdogSec=0\n",
    "usr/local/bin/gpulayer": f"#!/{PYTHON}/bin/python3\nfrom gpulayer.cli.app import main\nraise SystemExit(main())\n",
}


def debian():
    root = CACHE / "debian-guest"
    if not (root / ".created").exists():
        shutil.rmtree(root, ignore_errors=True)
        run("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", root)
        (root / ".created").touch()
    return root


def until(look, what=""):
    deadline = time.monotonic() + SECONDS_MAX
    while not (found := look()):
        assert time.monotonic() < deadline, f"timed out: {what() if callable(what) else what}"
        time.sleep(2)
    return found


class Machine:
    def __init__(self, directory):
        require_root()
        if os.uname().machine != "x86_64" or not all(map(shutil.which, PROGRAMS)):
            pytest.skip(f"needs x86_64, and {', '.join(PROGRAMS)}")
        self._directory, self._qemu, self._port = directory, None, 0
        root = directory / "root"
        run("cp", "-a", debian(), root)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")
        for name, text in (FILES | {"root/.ssh/authorized_keys": (directory / "key.pub").read_text()}).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        (root / "usr/local/bin/gpulayer").chmod(0o755)
        (root / "srv/nfs").mkdir()
        run("cp", "-a", conda_environment("python=3.15"), root / PYTHON)
        for_guest = ("--python-version", "3.15", "--only-binary", ":all:", "--no-compile", "--target", root / LIBRARY)
        run(sys.executable, "-m", "pip", "install", "-q", *for_guest, REPOSITORY)
        run("chroot", root, f"/{PYTHON}/bin/python3", "-m", "compileall", "-q", f"/{LIBRARY}")
        run("chroot", root, "systemctl", "enable", "systemd-networkd")
        run("mkfs.ext4", "-q", "-d", root, directory / "disk", "20G")
        run("mkfs.ext4", "-q", directory / "second", "64M")
        shutil.rmtree(root)

    def power_on(self):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._port = probe.getsockname()[1]
        command = ["qemu-system-x86_64", "-m", "1536", "-cpu", "Nehalem", "-display", "none", "-no-reboot"]
        command += ["-kernel", debian() / "vmlinuz", "-initrd", debian() / "initrd.img"]
        command += ["-append", "root=/dev/vda rw console=ttyS0 mitigations=off no_timer_check quiet"]
        command += ["-serial", f"file:{self._directory}/console", "-device", "virtio-rng-pci"]
        for disk in ("disk", "second"):
            command += ["-drive", f"file={self._directory / disk},format=raw,if=virtio"]
        command += ["-nic", f"user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{self._port}-:22"]
        self._qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        until(lambda: self.sh("systemctl is-system-running --wait", check=False).strip() in ("running", "degraded"))

    def cut_power(self):
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    def reboot(self):
        self.sh("systemctl reboot", check=False)
        self._qemu.wait(SECONDS_MAX)
        self.power_on()

    def sh(self, line, check=True):
        settings = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "ConnectTimeout=20", "BatchMode=yes")
        command = ["ssh", "-q", "-n", "-F", "/dev/null", "-i", self._directory / "key", "-p", self._port]
        return run(*command, *(f"-o{each}" for each in settings), "root@127.0.0.1", line, check=check).stdout

    def submit(self, options, script, check=True):
        return self.sh(f"gpulayer submit {options} -- sh -c {shlex.quote(script)}", check=check)

    def job(self, name):
        return json.loads(self.sh(f"gpulayer job status {name} --json"))
