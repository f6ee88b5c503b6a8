"""A failed installation from conda-forge leaves no password, and keeps its downloads unless the disk is full."""

import errno
import os

import pytest

from gpulayer.model.errors import Refused
from gpulayer.runtime.weights import conda_builds
from gpulayer.runtime.weights.installers import InstallerFailed


async def install(tmp_path, monkeypatch, output):
    async def install_tools(*_):
        return tmp_path / "python"

    async def run_installer(*_, **__):
        (tmp_path / "key").mkdir()
        raise InstallerFailed(output)

    monkeypatch.setattr(conda_builds, "install_tools", install_tools)
    monkeypatch.setattr(conda_builds, "run_installer", run_installer)
    (tmp_path / "key/stale").mkdir(parents=True)
    await conda_builds.install(None, tmp_path / "key", {}, int)


async def test_an_unreachable_mirror_is_named_without_its_password(tmp_path, monkeypatch):
    with pytest.raises(Refused, match=r"py-rattler cannot install it: .*mirror\.invalid") as caught:
        await install(tmp_path, monkeypatch, "no route to https://ann:password@mirror.invalid/x")
    error = caught.value
    assert ("password" in error.message, error.code, "CONDA_CHANNEL_ALIAS" in error.hint) == (
        False,
        "install_failed",
        True,
    )
    assert (os.listdir(tmp_path), (tmp_path / "key.cache").stat().st_mode & 0o777) == (["key.cache"], 0o700)


async def test_a_full_disk_gets_its_space_back(tmp_path, monkeypatch):
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)) as caught:
        await install(tmp_path, monkeypatch, f"error: {os.strerror(errno.ENOSPC)}")
    assert (caught.value.errno, os.listdir(tmp_path)) == (errno.ENOSPC, [])
