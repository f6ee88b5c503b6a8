"""Which processes on a GPU are those of the daemon's own user."""

import subprocess

import pytest

from gpulayer.runtime.accelerators.device_users import DeviceUsers


def is_own(*shell, user=None):
    script = "read pid rest </proc/self/stat; echo $pid; read line"
    with subprocess.Popen([*shell, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, user=user) as process:
        pid = int(process.stdout.readline())
        return DeviceUsers().identify([pid])[pid].is_own


@pytest.mark.parametrize(("name", "expected"), [("python", True), ("nvidia-cuda-mps-server", False)])
def test_an_mps_server_works_for_others(tmp_path, name, expected):
    (tmp_path / name).symlink_to("/bin/sh")
    assert is_own(tmp_path / name) == expected


@pytest.mark.root
def test_another_account_and_a_container_are_not_the_users():
    assert not is_own("/bin/sh", user=65534)
    assert not is_own("unshare", "--pid", "--fork", "/bin/sh")
