"""How the daemon's systemd unit quotes its values, names its mounts, and is read back."""

import sys

import pytest

from gpulayer.cli import systemd_unit
from gpulayer.cli.systemd_unit import option_in, own_command, unit_text
from gpulayer.model.errors import InvalidRequest


@pytest.mark.parametrize("path", ["/data", "/a b", "/100%/$HOME", '/a"b', "/a\\b", "/a;b"])
def test_an_option_is_read_back_as_it_was_written(path):
    unit = unit_text(["--name", "gpu1", "--data-dir", path], {}, is_user=True)
    assert option_in(unit, "--data-dir") == path
    assert option_in(unit, "--config") is None


def test_the_last_start_line_counts_and_its_value_must_be_literal():
    unit = "ExecStart=a --data-dir /old\nExecStart=\n ExecStart = a \\\n --data-dir=/new\n"
    assert option_in(unit, "--data-dir") == "/new"
    assert option_in("[Service]\n", "--data-dir") is None
    with pytest.raises(ValueError, match=r"^%h/data is not a literal path$"):
        option_in("ExecStart=a --data-dir %h/data", "--data-dir")
    with pytest.raises(InvalidRequest, match="cannot be written into a unit"):
        unit_text(["/a\nb"], {}, is_user=True)


def test_the_unit_is_ordered_after_each_optional_mount(tmp_path, monkeypatch):
    def mounts():
        return [line for line in unit_text([], {}, is_user=False).splitlines() if line.endswith(".mount")]

    monkeypatch.setattr(systemd_unit, "FSTAB", str(tmp_path / "fstab"))
    assert mounts() == []
    rows = [
        "/dev/a /mnt/my\\040data-1/ ext4 rw,nofail",
        "/dev/b /required ext4 defaults 0 2",
        " #/dev/c /comment ext4 nofail",
        "/dev/d none swap nofail",
        "/dev/e / ext4 nofail",
        "/dev/f /short ext4",
    ]
    (tmp_path / "fstab").write_text("\n".join(rows))
    assert mounts() == [r"After=mnt-my\x20data\x2d1.mount"]


def test_the_unit_starts_the_installed_script_or_else_the_module(tmp_path, monkeypatch):
    def command_for(program):
        monkeypatch.setattr(sys, "argv", [program])
        return own_command()

    module = [sys.executable, "-m", "gpulayer"]
    script = tmp_path / "gpulayer"
    monkeypatch.setenv("PATH", str(tmp_path))
    assert command_for("gpulayer") == module
    script.touch(0o600)
    assert command_for(str(script)) == module
    script.chmod(0o700)
    assert command_for("gpulayer") == [str(script)]
    assert command_for(str(script)) == [str(script)]
    assert command_for(str(script.rename(tmp_path / "pytest"))) == module
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    assert command_for("/opt/gl") == ["/opt/gl"]
