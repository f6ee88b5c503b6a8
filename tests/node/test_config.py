"""The configuration of `gpulayer up`: file, environment, flags, and their errors."""

import pwd
from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.node.config import Seed, UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.wire.peer.join_token import JoinTokenText
from tests.wording import pin


def write(tmp_path: Path, text: str) -> str:
    path = tmp_path / "gpulayer.toml"
    path.write_text(text)
    return str(path)


def test_the_kubernetes_configuration_reaches_every_bootstrap_node() -> None:
    config = load_config(
        UpOptions(config=str(Path(__file__).parents[2] / "deploy/kubernetes/gpulayer.toml")), {}, uid=1
    )
    assert len(config.bootstrap) == 3
    assert set(config.bootstrap) <= {seed.host.partition(".")[0] for seed in config.seeds}


def test_flags_win_over_environment_over_file(tmp_path: Path) -> None:
    path = write(tmp_path, 'name = "from-file"\napi_port = 1000\nadvertise = "127.0.0.9"\n')
    environ = {"GPULAYER_NAME": "from-env", "GPULAYER_API_PORT": "2000"}
    config = load_config(UpOptions(config=path, name="from-flag"), environ, uid=0)
    assert (config.name, config.api_port, config.advertise) == ("from-flag", 2000, "127.0.0.9")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        pytest.param("api_prot = 1", "api_port", id="unknown-key"),
        pytest.param("gpus = 2", "[[accelerators]]", id="gpus"),
        pytest.param("[resources]\ngpus = 2", "[[accelerators]]", id="gpus-as-resources"),
        pytest.param("[logs]\nmax_byte = 1", "logs.max_bytes", id="unknown-nested-key"),
        pytest.param("api_port = 'x'", "api_port", id="wrong-type"),
        pytest.param("api_port = 70000", "65535", id="api-port"),
        pytest.param("logs = 3", "logs", id="not-a-table"),
        pytest.param("bind = '10.0.0.1'\nadvertise = '127.0.0.1'", "127.0.0.1", id="loopback-advertised"),
        pytest.param("bind = 'fe80::1'", "fe80::1", id="link-local"),
        pytest.param("bind = '224.0.0.1'", "224.0.0.1", id="multicast"),
        pytest.param("peer_port = 70000", "65535", id="peer-port"),
        pytest.param("[gateway]\nport = 70000", "gateway.port", id="gateway-port"),
        pytest.param("[gateway]\nworkers = 0", "gateway.workers", id="gateway-workers"),
        pytest.param("[gateway]\ndomain = '*.gpu.test'", "gateway.domain", id="gateway-wildcard"),
        pytest.param("[gateway]\ntls = 'no'", "gateway.tls", id="gateway-tls"),
        pytest.param("[gateway]\ntls_cert = '/a'", "tls_key", id="gateway-no-key"),
        pytest.param("[gateway]\ntls_cert = 'a'\ntls_key = '/b'", "absolute", id="gateway-relative"),
        pytest.param("[gateway]\ntls = 'off'\ntls_cert = '/a'\ntls_key = '/b'", "off", id="gateway-tls-off"),
        pytest.param("bootstrap = ['n1']\njoin = ['n1']", "--join-secret-file", id="bootstrap-no-secret"),
        pytest.param("bootstrap = ['N.1']\njoin = ['n1']\njoin_secret_file = 's'", "N.1", id="bootstrap-name"),
        pytest.param("[devices]\nmissing = 'drop'", "devices.missing", id="devices-missing"),
        pytest.param("join = 'n1'", "join", id="join-text"),
        pytest.param("join = [1]", "HOST:PORT", id="join-number"),
        pytest.param("join = ['http://n1']", "HOST:PORT", id="join-url"),
        pytest.param("join = ['n1:0']", "65535", id="join-port"),
        pytest.param("join = ['10.0.1']", "10.0.1", id="join-typo"),
        pytest.param("join = ['0.0.0.0']", "0.0.0.0", id="join-wildcard"),
        pytest.param("join_token_file = '/'", "--token-file", id="token-file"),
        pytest.param("bind = 'example'", "example", id="bind-name"),
        pytest.param("[supervision]\ncgroups = 'on'", "supervision.cgroups", id="cgroups"),
        pytest.param("[supervision]\nservice_ports = '9-2'", "9-2", id="ports-reversed"),
        pytest.param(
            f"[supervision]\nservice_ports = '1024-{'9' * 5000}'", "supervision.service_ports", id="ports-huge"
        ),
        pytest.param('labels = {zone = "a\\u0007"}', "zone", id="label"),
        pytest.param("[resources]\nmemory = '12'", "resources.memory", id="memory"),
        pytest.param("[resources]\ncpus = -1", "cpus", id="cpus"),
        pytest.param("[volumes]\nmodels = 'srv'", "volumes.models", id="volume-path"),
        pytest.param("[volumes]\nMODELS = '/srv'", "MODELS", id="volume-name"),
        pytest.param("accelerators = 3", "[[accelerators]]", id="accelerators"),
        pytest.param("name = 'UPPER'", "UPPER", id="name"),
        pytest.param("x = ", "TOML", id="syntax"),
        pytest.param("log_format = 'xml'", "log_format", id="log-format"),
    ],
)
def test_what_is_wrong_is_named_with_what_to_do(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        load_config(UpOptions(config=write(tmp_path, text)), {}, uid=0)
    assert words in str(caught.value)
    assert caught.value.hint
    # The text of a syntax error comes from Python.
    pin(str(caught.value).replace("9" * 5000, "9..."), caught.value.__cause__ or "9...")


@pytest.mark.parametrize("url", ["a.test", "https://a.test/v1", "https://a.test:65536", "http://[1:2]", "http://u:p@a"])
def test_a_malformed_public_url_is_refused(tmp_path: Path, url: str) -> None:
    with pytest.raises(InvalidRequest, match=r"gateway\.public_url"):
        load_config(UpOptions(config=write(tmp_path, f"[gateway]\npublic_url = '{url}'")), {}, uid=0)


def test_a_missing_file_is_an_error_only_when_it_was_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"none\.toml") as caught:
        load_config(UpOptions(config=str(tmp_path / "none.toml")), {}, uid=0)
    pin(caught.value)


def test_a_misspelt_variable_is_told(tmp_path: Path) -> None:
    config = load_config(
        UpOptions(config=write(tmp_path, "")), {"GPULAYER_API_PROT": "1", "GPULAYER_JOB_ID": "j"}, uid=0
    )
    assert len(config.warnings) == 1
    assert "GPULAYER_API_PORT" in config.warnings[0]


def test_the_data_directory_of_a_user_is_theirs(tmp_path: Path) -> None:
    path = write(tmp_path, "")
    environ = {"HOME": "/home/ada"}
    assert load_config(UpOptions(config=path), environ, uid=1000).data_dir == Path("/home/ada/.local/state/gpulayer")
    assert load_config(UpOptions(config=path), {}, uid=0).data_dir == Path("/var/lib/gpulayer")
    assert load_config(UpOptions(config=path), {"GPULAYER_DATA_DIR": "/d"}, uid=0).data_dir == Path("/d")


def test_what_is_not_text_is_refused_before_it_can_reach_the_log() -> None:
    """Arguments that are not UTF-8 must not crash the daemon at its first log entry."""
    with pytest.raises(InvalidRequest, match="label zone"):
        load_config(UpOptions(labels=(("zone", "\udcff"),)), {}, uid=0)
    with pytest.raises(InvalidRequest, match="data_dir"):
        load_config(UpOptions(data_dir="/tmp/\udcff"), {}, uid=0)


# --- other nodes ------------------------------------------------------------------------------------------------------

TOKEN = JoinTokenText(secret=b"s" * 32, pin="sha256:" + "0f" * 32)


def test_loopback_is_the_default_and_advertised_as_it_is(tmp_path: Path) -> None:
    config = load_config(UpOptions(config=write(tmp_path, "")), {}, uid=0)
    assert (config.bind, config.advertise, config.peer_port, config.seeds) == ("127.0.0.1", "127.0.0.1", 7451, ())
    assert config.name_is_derived


def test_one_address_that_is_bound_is_the_one_advertised(tmp_path: Path) -> None:
    config = load_config(UpOptions(config=write(tmp_path, ""), bind="10.0.0.5", name="n1"), {}, uid=0)
    assert (config.bind, config.advertise) == ("10.0.0.5", "10.0.0.5")
    assert not config.name_is_derived


def test_all_addresses_leave_it_to_the_way_to_others(tmp_path: Path) -> None:
    config = load_config(
        UpOptions(config=write(tmp_path, ""), bind="0.0.0.0", join=("n1",), join_token=TOKEN.text), {}, uid=0
    )
    assert config.advertise == ""
    assert config.seeds == (Seed("n1", 7451),)


@pytest.mark.parametrize("advertise", ["127.0.0.1", "::1", "fe80::7", "0.0.0.0", "169.254.3.4"])
def test_what_no_other_host_can_reach_is_not_advertised_beyond_loopback(tmp_path: Path, advertise: str) -> None:
    with pytest.raises(InvalidRequest, match=f"advertise: .*{advertise}"):
        load_config(UpOptions(config=write(tmp_path, ""), bind="::", advertise=advertise), {}, uid=0)


@pytest.mark.parametrize(("bind", "advertise"), [("0.0.0.0", "fd00::5"), ("fd00::5", "10.0.0.5")])
def test_an_address_of_the_family_that_is_not_listened_to_is_not_advertised(
    tmp_path: Path, bind: str, advertise: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        load_config(UpOptions(config=write(tmp_path, ""), bind=bind, advertise=advertise), {}, uid=0)
    assert "--bind ::" in caught.value.hint


def test_an_address_is_written_in_one_way(tmp_path: Path) -> None:
    """Peers would take another spelling for a different address."""
    options = UpOptions(config=write(tmp_path, ""), bind="0.0.0.0", advertise="::ffff:10.0.0.5")
    assert load_config(options, {}, uid=0).advertise == "10.0.0.5"


@pytest.mark.parametrize("advertise", ["gpu1", "10.0.0.5:7451", "224.0.0.1", "255.255.255.255", "fe80::1%eth0"])
def test_what_is_no_address_of_a_host_is_not_advertised_and_the_hint_names_no_loopback(
    tmp_path: Path, advertise: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        load_config(UpOptions(config=write(tmp_path, ""), bind="0.0.0.0", advertise=advertise), {}, uid=0)
    assert "127." not in caught.value.hint


def test_seeds_are_taken_from_flags_else_the_environment_else_the_file(tmp_path: Path) -> None:
    path = write(tmp_path, 'join = ["file"]')
    environ = {"GPULAYER_JOIN": "env-1:1000, [fd00::5]:1001"}
    assert load_config(UpOptions(config=path), {}, uid=0).seeds == (Seed("file", 7451),)
    assert load_config(UpOptions(config=path), environ, uid=0).seeds == (Seed("env-1", 1000), Seed("fd00::5", 1001))
    assert load_config(UpOptions(config=path, join=("flag", "flag")), environ, uid=0).seeds == (Seed("flag", 7451),)


def test_a_port_behind_a_bare_v6_address_is_not_taken_for_the_end_of_it(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest) as caught:
        load_config(UpOptions(config=write(tmp_path, ""), join=("fd00::5:7451",), join_token=TOKEN.text), {}, uid=0)
    assert "[fd00::5]:7451" in caught.value.hint


def test_a_token_comes_from_a_flag_a_variable_or_a_file(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(TOKEN.text + "\n")
    path = write(tmp_path, "")
    for options, environ in (
        (UpOptions(config=path, join_token=TOKEN.text), {}),
        (UpOptions(config=path), {"GPULAYER_JOIN_TOKEN": TOKEN.text}),
        (UpOptions(config=path, join_token_file=str(file)), {"GPULAYER_JOIN_TOKEN": "another"}),
        (UpOptions(config=path), {"GPULAYER_JOIN_TOKEN_FILE": str(file)}),
    ):
        config = load_config(options, environ, uid=0)
        assert config.join_token == TOKEN
        assert not config.warnings
        assert TOKEN.text not in repr(config) + repr(options)
    with pytest.raises(InvalidRequest, match="--token-file") as caught:
        load_config(UpOptions(config=path, join_token="x", join_token_file="y"), {}, uid=0)
    pin(caught.value)


def test_a_token_file_that_was_taken_away_is_missed_only_by_who_is_told_of_it_now(tmp_path: Path) -> None:
    path = write(tmp_path, "join_token_file = '/nonexistent/token'")
    config = load_config(UpOptions(config=path), {}, uid=0)
    assert (config.join_token, config.join_token_file) == (None, "/nonexistent/token")
    with pytest.raises(InvalidRequest, match="/nonexistent/token"):
        load_config(UpOptions(config=path, join_token_file="/nonexistent/token"), {}, uid=0)


def test_a_wrong_token_is_not_repeated(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest) as caught:
        load_config(UpOptions(config=write(tmp_path, ""), join_token="gpj_" + "s" * 40), {}, uid=0)
    assert "ssss" not in str(caught.value)


def test_a_boolean_label_is_spelled_as_in_a_job_file(tmp_path: Path) -> None:
    config = load_config(UpOptions(config=write(tmp_path, '[labels]\nssd = true\nword = "True"')), {}, uid=0)
    assert config.labels == (("ssd", "true"), ("word", "True"))


def test_variables_are_expanded_in_every_path(tmp_path: Path) -> None:
    keys = ("data_dir", "join_token_file", "join_secret_file", "secrets_key_file", "user_socket")
    keys += ("gateway.tls_cert", "gateway.tls_key", "containers.engine", "volumes.data")
    path = write(tmp_path, "".join(f'{key} = "$HOME/${{SITE}}/x"\n' for key in keys))
    config = load_config(UpOptions(config=path), {"HOME": str(tmp_path), "SITE": "a"}, uid=0)
    files = config.join_token_file, config.join_secret_file, config.secrets_key_file, *config.gateway.certificate
    others = str(config.data_dir), config.user_socket, config.containers.engine, config.volumes[0][1]
    assert ({*files, *others}, config.warnings) == ({f"{tmp_path}/a/x"}, ())


def test_home_is_known_without_an_environment(tmp_path: Path) -> None:
    config = load_config(UpOptions(config=write(tmp_path, 'data_dir = "$HOME/gl"')), {}, uid=0)
    assert config.data_dir == Path(pwd.getpwuid(0).pw_dir, "gl")


def test_an_unset_variable_in_a_path_is_reported(tmp_path: Path) -> None:
    path = write(tmp_path, 'data_dir = "$SCRATCH/gl"\nvolumes.data = "/srv/$SITE"')
    with pytest.raises(InvalidRequest, match="SCRATCH"):
        load_config(UpOptions(config=path), {}, uid=0)
    config = load_config(UpOptions(config=path, data_dir="/srv/gl"), {}, uid=0)
    assert config.volumes == (("data", "/srv/$SITE"),)
    assert ["$SITE" in text for text in config.warnings] == [True]


def test_a_node_keeps_its_data_directory_with_a_literal_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "$HOME/gl").mkdir(parents=True)
    (tmp_path / "$HOME/gl/node.json").touch()
    config = load_config(UpOptions(config=write(tmp_path, 'data_dir = "$HOME/gl"')), {"HOME": "/home/a"}, uid=0)
    assert (config.data_dir, len(config.warnings)) == (tmp_path / "$HOME/gl", 1)
