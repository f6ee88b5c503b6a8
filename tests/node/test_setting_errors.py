"""Show the error and the hint for each kind of mistake in a node's configuration."""

from pathlib import Path

from gpulayer.node.backup_config import backup_config
from gpulayer.node.config import UpOptions
from gpulayer.node.config_sources import read_sources
from tests.core.case_texts import check_cases, tried

FILES = [
    "gpus = 2",
    "nmae = 'a'",
    "[logs]\nzzz = 1",
    "logs = 1",
    "name = 1",
    "api_port = '80'",
    "api_port = 'x'",
    "gpu_isolation = 'yes'",
    "join = 'a'",
    "[devices]\nexclude = 'a'",
    "labels = 1",
    "env = 'A=secret'",
    "accelerators = 1",
    "accelerators = [1]",
    "[resources]\ncpus = []",
    "data_dir = '/srv/$UNSET'",
    "join_token_file = '/srv/$UNSET'",
    "[labels]\nname = 'a'",
    "[logs]\nname = 'a'",
]


def read(text, environ=None, **flags):
    Path("node.toml").write_text(text)
    return read_sources(UpOptions(config="node.toml", **flags), environ or {}, uid=0)


def test_a_mistake_in_the_file_says_how_to_write_it(snapshot, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    check_cases(snapshot, {repr(text): tried(lambda text: read(text).warnings, text) for text in FILES})


def test_a_flag_overrides_a_variable_which_overrides_the_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = "name = 'file'\nbind = 'file'\nvoter = 'file'\ndata_dir = '$UNSET'\n[volumes]\ndata = '${TOP}/data'"
    environ = {"GPULAYER_NAME": "variable", "GPULAYER_BIND": "variable", "GPULAYER_VOTER": "", "TOP": "/srv"}
    sources = read(text, environ, name="flag", data_dir="/flag")
    assert sources.merged == {"name": "flag", "bind": "variable", "voter": "file", "data_dir": "/flag"}
    assert sources.table["volumes"] == {"data": "/srv/data"}
    assert sources.warnings == []


def test_the_variables_of_the_commands_are_known_to_the_daemon(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert read("", {f"GPULAYER_{name}": "x" for name in ("URL", "TOKEN", "KEY", "CA_FILE")}).warnings == []


def test_the_variables_of_a_replica_are_known_only_inside_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    warning = "the environment variable GPULAYER_PORT is not a gpulayer setting: did you mean GPULAYER_API_PORT?"
    assert read("", {"GPULAYER_PORT": "1", "GPULAYER_JOB_ID": "j"}).warnings == [warning]
    assert read("", {"GPULAYER_PORT": "1", "GPULAYER_RUN_ID": "r"}).warnings == []


def test_backups_need_an_absolute_directory(snapshot):
    tables = [{}, {"keep": 1}, {"directory": "/a\nb"}, {"directory": "/b"}]
    tables += [{"directory": "/b", "every": every, "keep": keep} for every, keep in [("1s", 1), ("0s", 1), ("1h", 0)]]
    check_cases(snapshot, {repr(table): tried(backup_config, table) for table in tables})


def test_a_boolean_is_not_a_number(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert tried(read, "api_port = true")[0].endswith(" is not a whole number")
