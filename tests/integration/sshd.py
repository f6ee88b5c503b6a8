"""Provide an sshd for jobs."""

import shutil

import pytest

from tests.cache import CACHE

PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
# Where .ci/run unpacks Debian's package.
UNPACKED = CACHE / "openssh"
# An sshd of root needs a directory there.
PRIVATE_RUN = ("sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$@"', "sh")


def provide_sshd(home):
    """Return a PATH with an sshd that every account can run."""
    if shutil.which("sshd", path=PATH):
        return PATH
    if not (UNPACKED / "usr/sbin/sshd").exists():
        pytest.skip("needs sshd")
    usr = shutil.copytree(UNPACKED / "usr", home / "usr", symlinks=True)
    helpers = {"SshdSessionPath": "sshd-session", "SshdAuthPath": "sshd-auth"}  # since OpenSSH 9.8 and 10
    options = [f"-o {key}={path}" for key, name in helpers.items() if (path := usr / "lib/openssh" / name).exists()]
    libraries = ":".join(map(str, usr.glob("lib/*-linux-*")))
    (usr / "sbin/sshd").rename(usr / "sbin/real")
    line = f'LD_LIBRARY_PATH={libraries} exec {usr}/sbin/real {" ".join(options)} "$@"'
    (usr / "sbin/sshd").write_text(f"#!/bin/sh\n{line}\n")
    (usr / "sbin/sshd").chmod(0o755)
    return f"{PATH}:{usr}/sbin"
