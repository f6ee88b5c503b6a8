"""Configuration, token, CA and backup files as people write and save them."""

import json
import socket
from pathlib import Path

import pytest

from gpulayer.cli.commands.login import _token_in
from gpulayer.client.connecting.discovery import find_address
from gpulayer.files.text import read_bytes
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.config import Config, UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.wire.backup import backup_of, read_backup


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))


def from_windows(name: str, text: str, encoding: str = "utf-8-sig") -> str:
    Path(name).expanduser().write_bytes(text.replace("\n", "\r\n").encode(encoding))
    return name


def config_of(text: str, encoding: str = "utf-8-sig") -> Config:
    return load_config(UpOptions(config=from_windows("~/gpulayer.toml", text, encoding)), {}, uid=1)


def test_a_configuration_from_windows_reads_like_a_clean_one(tmp_path: Path) -> None:
    config = config_of('data_dir = "~/d"\n[volumes]\nm = "~/m"\n[labels]\npy = 3.10\n[resources]\ncpus = "500m"\n')
    assert (config.data_dir, config.volumes) == (tmp_path / "d", (("m", f"{tmp_path}/m"),))
    assert (config.labels, config.cpus_milli) == ((("py", "3.10"),), 500)


def test_token_and_ca_files_from_windows_read_like_clean_ones() -> None:
    assert _token_in(from_windows("~/token", "\ngpl_abc\n")) == "gpl_abc"
    environ = {"GPULAYER_CA_FILE": from_windows("~/ca.pem", "# Zürich\n-----BEGIN CERTIFICATE-----\nx\n")}
    (trust,) = find_address("https://127.0.0.1:1", None, environ).trusts
    assert trust.ca_pem.endswith("\n-----BEGIN CERTIFICATE-----\nx\n")
    assert trust.ca_pem.isascii(), "ssl refuses other text"


def test_a_backup_from_windows_is_read_and_a_damaged_one_is_refused() -> None:
    text = json.dumps(backup_of(ClusterState(), made_at_utc=1.5, version="1"), indent=1)
    for encoding in ("utf-8-sig", "utf-16"):
        assert read_backup(read_bytes(from_windows("~/b", text, encoding), "backup"), "b").made_at_utc == 1.5
    for damaged, cause in ((text[:-9], "truncated"), ("", "empty"), (text.replace("1.5", "NaN"), "made_at_utc")):
        with pytest.raises(InvalidRequest, match=cause):
            read_backup(damaged.encode(), "b")


def test_utf16_is_refused_for_every_file() -> None:
    wide = from_windows("~/wide", "gpl_abc\n", "utf-16")
    for read in (
        lambda: config_of('name = "a"', "utf-16"),
        lambda: config_of(f'join_token_file = "{wide}"'),
        lambda: _token_in(wide),
        lambda: find_address("https://127.0.0.1:1", None, {"GPULAYER_CA_FILE": wide}),
    ):
        with pytest.raises(InvalidRequest, match="not UTF-8"):
            read()


@pytest.mark.parametrize("table", ["[env]", "[logs]", "[[accelerators]]"])
def test_a_setting_below_a_table_is_refused(table: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        config_of(f'{table}\nbind = "127.0.0.1"\n')
    assert f"above {table}" in caught.value.hint


def test_a_setting_below_the_labels_table_gets_a_warning() -> None:
    (warning,) = config_of('[labels]\nbind = "127.0.0.1"\n').warnings
    assert "above [labels]" in warning


def test_the_dotted_host_name_may_name_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "GPU1.example.org")
    assert config_of('name = "GPU1.example.org"').name == "gpu1"


def test_node_variables_are_read_and_never_shown() -> None:
    config = config_of('[env]\nHTTPS_PROXY = "http://me:hunter2@proxy"\nOMP_NUM_THREADS = 4\n')
    assert dict(config.env) == {"HTTPS_PROXY": "http://me:hunter2@proxy", "OMP_NUM_THREADS": "4"}
    assert "hunter2" not in repr(config)


@pytest.mark.parametrize(
    "text",
    [
        *(
            f'[env]\n{name} = "hunter2"'
            for name in ("GPULAYER_X", "PORT", "HOST", "NOTIFY_SOCKET", "CUDA_DEVICE_ORDER", "GPU_DEVICE_ORDINAL")
        ),
        *(f'[env]\n{vendor}_VISIBLE_DEVICES = "hunter2"' for vendor in ("CUDA", "ROCR", "HIP", "NVIDIA")),
        '[env]\n"A=hunter2" = "x"',
        '[env]\nA = ["hunter2"]',
        '[env]\nA = "hunter2\\u0000"',
        pytest.param(f'[env]\nA = "{"hunter2" * 20_000}"', id="long"),
        'env = ["A=hunter2"]',
    ],
)
def test_a_bad_node_variable_is_refused_without_its_value(text: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        config_of(text)
    assert "gpulayer.toml: env" in caught.value.message
    assert "hunter2" not in caught.value.message + caught.value.hint
