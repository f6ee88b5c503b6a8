"""Test that the systemd unit is valid and leaves replicas running."""

import gc
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gpulayer.cli.app import main
from gpulayer.model import locations
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.runtime.storage.data_dir import open_data_dir
from gpulayer.wire.peer.join_token import JoinTokenText
from tests.wording import pin

TOKEN = JoinTokenText(secret=bytes(32), pin="sha256:" + "0" * 64)


def printed(*words: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "gpulayer", "systemd", "--print", *words],
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    return done.stdout


def test_the_unit_keeps_replicas_and_notifies_systemd() -> None:
    unit = printed().splitlines()
    for line in (
        "Type=notify", "NotifyAccess=main", "KillMode=process", "Delegate=yes", "WatchdogSec=30", "Restart=on-failure",
        "StartLimitIntervalSec=0", "LimitMEMLOCK=infinity", "TasksMax=infinity",
        "After=network-online.target nvidia-fabricmanager.service nvidia-persistenced.service",
    ):  # fmt: skip
        assert line in unit
    command = next(line for line in unit if line.startswith("ExecStart=")).removeprefix("ExecStart=").split()
    assert os.path.isabs(command[0])
    assert command[-1] == "up"


def test_paths_are_absolute_and_quoted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    line = next(
        line
        for line in printed("--data-dir", "a b", "--config", "50%.toml").splitlines()
        if line.startswith("ExecStart=")
    )
    assert line.endswith(f'up --data-dir "{tmp_path}/a b" --config {tmp_path}/50%%.toml')


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not here")
def test_systemd_analyze_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "gpulayer.service"
    unit.write_text(printed("--data-dir", str(tmp_path / "a b"), "--config", "gpulayer.toml"))
    done = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_only_root_may_install_it() -> None:
    # Root gives up its rights after the imports, because another account may be unable to read this clone.
    as_nobody = (
        "import os, gpulayer.cli.commands.systemd; from gpulayer.cli.app import main\n"
        "if os.geteuid() == 0: os.setuid(65534)\n"
        "main()"
    )
    done = subprocess.run([sys.executable, "-c", as_nobody, "systemd"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 5, done.stderr
    pin(done.stderr)


def test_a_printed_unit_has_the_settings_and_only_the_path_of_the_token() -> None:
    unit = printed("--user", "--bind", "10.0.0.6", "--join", "a", "--join", "b:1", "--token-file", "/a $b/token")
    assert " up --bind 10.0.0.6 --join a --join b:1\n" in unit
    assert '\nEnvironment="GPULAYER_JOIN_TOKEN_FILE=/a $b/token"\n' in unit
    assert "WantedBy=default.target" in unit


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(gc, "disable", lambda: None)
    (tmp_path / "gpulayer").mkdir()
    (tmp_path / "gpulayer/gpulayer.toml").write_text('# ours\nname = "gpu1"\n\n[labels]\nzone = "a"\n')
    (tmp_path / "token").write_text(f"GPULAYER_JOIN_TOKEN={TOKEN.text} gpulayer up --bind 0.0.0.0 --join n1:7451\n")
    return tmp_path


def test_settings_are_added_to_the_configuration_and_survive_a_reinstall(home):
    assert main(["systemd", "--user", "--bind", "10.0.0.6", "--join", "n1", "--token-file", str(home / "token")]) == 0
    assert main(["systemd", "--user"]) == 0
    path, unit = home / "gpulayer/gpulayer.toml", (home / "systemd/user/gpulayer.service").read_text()
    config = load_config(UpOptions(), {"XDG_CONFIG_HOME": str(home)}, uid=1000)
    assert (config.name, config.bind, str(config.seeds[0])) == ("gpu1", "10.0.0.6", "n1:7451")
    assert (config.labels, config.join_token) == ((("zone", "a"),), TOKEN)
    assert path.read_text().startswith("# ours\n")
    assert f" up --config {path}\n" in unit
    assert TOKEN.text not in unit + path.read_text()
    assert (home / "gpulayer/join-token").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "words",
    [["--bind", "eth0"], ["--join", "a b"], ["--token-file", "/dev/null"], ["--name", "a\nb"], ["--now", "--print"]],
    ids=lambda words: words[0],
)
def test_invalid_settings_change_no_file(home, words):
    before = {path: path.read_bytes() for path in home.rglob("*") if path.is_file()}
    assert main(["systemd", "--user", *words]) == 2
    assert {path: path.read_bytes() for path in home.rglob("*") if path.is_file()} == before


def test_without_a_service_manager_nothing_is_written(home, monkeypatch):
    monkeypatch.setenv("PATH", str(home))
    assert main(["systemd", "--user", "--now", "--name", "other"]) == 1
    assert not (home / "systemd").exists()
    assert "other" not in (home / "gpulayer/gpulayer.toml").read_text()


def test_a_second_run_keeps_the_paths_of_the_installed_unit(home):
    unit, config = home / "systemd/user/gpulayer.service", home / "it's 50% $a\\b.toml"
    assert main(["systemd", "--user", "--data-dir", "/srv/node", "--config", str(config)]) == 0
    first = unit.read_text()
    assert main(["systemd", "--user", "--name", "other"]) == 0
    assert unit.read_text() == first
    assert "other" in config.read_text()
    assert main(["systemd", "--user", "--data-dir", "/srv/new"]) == 0
    assert unit.read_text() == first.replace("/srv/node", "/srv/new")


@pytest.mark.parametrize(
    ("answer", "shown"), [("5s", "5s"), ("1min 30s", "90s"), ("30min", ""), ("infinity", ""), ("", "")]
)
def test_a_user_is_told_how_long_jobs_have_at_a_shutdown(home, monkeypatch, capsys, answer, shown):
    (home / "systemctl").write_text(
        f'#!/bin/sh\ntest "$3" = user@{os.geteuid()}.service && echo TimeoutStopUSec={answer}\n'
    )
    (home / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(home))
    assert main(["systemd", "--user"]) == 0
    text = capsys.readouterr().err
    assert (f"jobs after {shown}" in text) == ("TimeoutStopSec=30min" in text) == bool(shown)


@pytest.mark.parametrize(
    ("options", "is_set_aside"),
    [(["--now", "--abandon-state"], True), (["--now"], False), (["--abandon-state"], False)],
)
def test_the_state_is_set_aside_once_and_only_on_request(home, monkeypatch, options, is_set_aside):
    (home / "systemctl").write_text("#!/bin/sh\n")
    (home / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(home))
    with open_data_dir(home / "data"):
        pass
    main(["systemd", "--user", "--data-dir", str(home / "data"), *options])
    assert any(home.glob("data/abandoned-*/node.json")) == is_set_aside
    assert not any("--abandon-state" in unit.read_text() for unit in home.glob("systemd/user/*.service"))


def test_nothing_changes_if_it_is_unclear_which_state_to_abandon(home, monkeypatch, capsys):
    (home / "systemctl").write_text("#!/bin/sh\n")
    (home / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(home))
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr(locations, "SYSTEM_DATA_DIR", str(home / ".local/state/gpulayer"))
    monkeypatch.setenv("GPULAYER_DATA_DIR", str(home / "data"))
    with open_data_dir(home / "data"), open_data_dir(home / ".local/state/gpulayer"):
        pass
    before = set(home.rglob("*"))
    assert main(["systemd", "--user", "--now", "--abandon-state"]) == 1
    assert "--data-dir" in capsys.readouterr().err
    assert set(home.rglob("*")) == before
