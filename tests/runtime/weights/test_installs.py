"""Running an installer, and protecting the directory that it has filled."""

import errno
import os

import pytest
import trio

from gpulayer.runtime.weights.conda_builds import installed_title
from gpulayer.runtime.weights.installers import InstallerFailed, run_installer
from gpulayer.runtime.weights.protection import protect_set


async def run(script, **keys):
    return await run_installer(["sh", "-c", script], {"PATH": os.defpath, "A": "1"}, lambda: 0, urls=[], **keys)


async def test_an_installer_gets_its_input_and_writes_files_that_every_account_can_read():
    output = await run(r'read -r line; echo "$line $A $(umask) $(pwd)"; printf "\377" >&2', stdin=b"torch\n")
    assert output == "torch 1 0022 /\n\ufffd"


@pytest.mark.parametrize(
    ("script", "summary"),
    [("exit 3", "it has ended with code 3"), (r"printf 'no\n  such package\n' >&2; exit 1", "no such package")],
)
async def test_a_failure_is_summarized_in_one_line(script, summary):
    with pytest.raises(InstallerFailed) as caught:
        await run(script)
    assert caught.value.summary == summary


async def test_an_installer_that_cannot_start_has_failed(monkeypatch):
    async def fail(*_, **__):
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(trio, "run_process", fail)
    with pytest.raises(InstallerFailed, match="no memory"):
        await run("true")


def test_a_directory_without_a_record_has_no_build(tmp_path):
    assert installed_title(tmp_path) == ""


@pytest.mark.parametrize(("top", "expected"), [(0o755, 0o555), (0o555, 0o700)])
def test_a_set_is_walked_only_if_its_top_is_writable(tmp_path, top, expected):
    (tmp_path / "set/below").mkdir(mode=0o700, parents=True)
    (tmp_path / "set").chmod(top)
    protect_set(tmp_path / "set")
    assert [(tmp_path / each).stat().st_mode & 0o777 for each in ("set", "set/below")] == [0o555, expected]
