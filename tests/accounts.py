"""Real Unix accounts for a daemon under test, in a mount namespace with its own /etc/passwd and /etc/group.

    accounts = Accounts(directory)
    alice = accounts.add("alice")
    daemon = Daemon(home, command=accounts.command())

The host's user database does not change. An account that is added later is visible to a running daemon.

A daemon that creates accounts needs `has_own_etc`, because useradd replaces files and writes several more.
"""

import json
import os
import shutil
import subprocess
import tempfile
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

import gpulayer
from tests.forking.process import in_namespaces
from tests.integration.daemon import GPULAYER
from tests.root import require_root

# Unassigned on Debian and by systemd.
FIRST_ID = 60600
_BIND = 'mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/group" /etc/group && exec "$@"'
_BIND_ETC = 'mount --bind "$0" /etc && exec "$@"'
_NOT_COPIED = shutil.ignore_patterns("passwd*", "group*", "shadow*", "gshadow*", "sub[ug]id*", "private", "ssh_host_*")


class User(NamedTuple):
    name: str
    uid: int
    gid: int
    home: Path


def require_mount_namespaces():
    require_root()
    if not shutil.which("unshare") or subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("needs mount namespaces to switch accounts")


@contextmanager
def open_directory():
    """Provide a short temporary path that every account can search, unlike pytest's."""
    require_mount_namespaces()
    path = Path(tempfile.mkdtemp(prefix="gl"))
    path.chmod(0o755)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


class Accounts:
    def __init__(self, directory, *, has_own_etc=False):
        require_mount_namespaces()
        self.directory, self._next_id = directory, FIRST_ID
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o755)
        self._has_own_etc = has_own_etc
        self._files = directory / "etc" if has_own_etc else directory
        if has_own_etc:
            shutil.copytree("/etc", self._files, symlinks=True, ignore=_NOT_COPIED)
            self._append("shadow")
        self._append("passwd", "root:x:0:0::/root:/bin/sh", "nobody:x:65534:65534::/nonexistent:/usr/sbin/nologin")
        self._append("group", "root:x:0:", "nogroup:x:65534:")

    def command(self, command=GPULAYER):
        """Return the command line that runs `command` with these accounts."""
        script = _BIND_ETC if self._has_own_etc else _BIND
        return in_namespaces(["unshare", "--mount", "sh", "-c", script, str(self._files)], command)

    def add(self, name, *, uid=None, gid=None, has_home=True):
        """Create an account, and without `gid` a group of the same name."""
        uid = self._new_id() if uid is None else uid
        user = User(name, uid, self.add_group(name) if gid is None else gid, self.directory / name)
        if has_home:
            user.home.mkdir(mode=0o700)
            os.chown(user.home, user.uid, user.gid)
        self._append("passwd", f"{name}:x:{user.uid}:{user.gid}::{user.home}:/bin/sh")
        if self._has_own_etc:
            self._append("shadow", f"{name}:*:::::::")
        return user

    def add_group(self, name, *members, gid=None):
        gid = self._new_id() if gid is None else gid
        self._append("group", f"{name}:x:{gid}:{','.join(members)}")
        return gid

    def _new_id(self):
        self._next_id += 1
        return self._next_id

    def _append(self, name, *lines):
        with open(self._files / name, "a") as file:
            file.writelines(f"{line}\n" for line in lines)
        (self._files / name).chmod(0o600 if name == "shadow" else 0o644)


class UserOf:
    """A person with a token of the role user. `cli` runs commands with it."""

    def __init__(self, daemon, name):
        self.daemon, self.name = daemon, name
        self.token = daemon.call("POST", "/v1/tokens", {"role": "user", "user": name})["token"]

    @property
    def url(self):
        return self.daemon.url

    def client(self):
        return gpulayer.connect(self.url, token=self.token)

    def cli(self, *arguments, **options):
        return self.daemon.cli(*arguments, env={"GPULAYER_URL": self.url, "GPULAYER_TOKEN": self.token}, **options)

    def submit(self, command, kind="batch", **spec):
        body = json.dumps({"kind": kind, "command": command, **spec}).encode()
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(f"{self.url}/v1/jobs", body, headers)) as response:
            return json.load(response)["id"]

    def run(self, script, **spec):
        """Run a shell script as a batch job that must succeed, and return its lines of output."""
        job = self.submit(["sh", "-c", script], **spec)
        status = self.daemon.wait_ended(job)
        assert status["state"] == "succeeded", (status["replicas"], self.daemon.output(job))
        return self.daemon.output(job)
