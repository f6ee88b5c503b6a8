"""What the engine's client asks podman and Docker, and concludes from answers that a healthy host never gives."""

import pytest

from gpulayer.core.replica.engine_output import PullProgress
from gpulayer.runtime.containers.client import EngineClient, EngineFailed
from gpulayer.runtime.containers.commands import Engine


@pytest.fixture
def answering(tmp_path):
    """Provide a factory of clients whose engine prints one text. It appends each call to the file `calls`."""

    def make(kind, output="", errors="", code=0, **fields):
        (tmp_path / "output").write_text(output)
        (tmp_path / "errors").write_text(errors)
        program = tmp_path / kind
        program.write_text(f'#!/bin/sh\ncd "${{0%/*}}"\necho "$*" >> calls\ncat output\ncat errors >&2\nexit {code}\n')
        program.chmod(0o755)
        engine = Engine(kind=kind, path=str(program), owner="n1", env={"PATH": "/usr/bin:/bin"}, **fields)
        return EngineClient(engine, timeout_seconds=60)

    return make


async def failure_of(call):
    with pytest.raises(EngineFailed) as raised:
        await call
    return str(raised.value)


@pytest.mark.parametrize(
    ("kind", "output", "keeps"),
    [
        ("podman", "crun version 0.17", True),
        ("podman", "runc version 1.3.0", True),
        ("podman", "runc version 1.2.6", False),
        ("docker", "Engine 28.0.1 containerd 1.7.25 runc 1.1.12", False),
        ("docker", "Engine 28.0.1 containerd 1.7.25 nvidia v1.10.0", True),
        ("docker", "Engine 28.0.1 containerd 1.7.25 kata 3.2", False),
    ],
)
async def test_only_a_known_runtime_is_trusted_with_group_ids(answering, tmp_path, kind, output, keeps):
    assert await answering(kind, output).keeps_group_ids() is keeps
    assert (tmp_path / "calls").read_text().split()[0] == {"podman": "info", "docker": "version"}[kind]


@pytest.mark.parametrize(("output", "limits"), [("systemd v2 [cpu pids]", True), ("cgroupfs v2 [cpu pids]", False)])
async def test_rootless_podman_is_asked_once_whether_it_can_limit_processes(answering, tmp_path, output, limits):
    client = answering("podman", output, limits_pids=False)
    await client.detect_features()
    await client.detect_features()
    assert (client.engine.limits_pids, len((tmp_path / "calls").read_text().splitlines())) == (limits, 1)


async def test_dockers_version_and_cdi_directories_are_recorded(answering):
    client = answering("docker", '{"ServerVersion": "28.0.1", "CDISpecDirs": ["/etc/cdi"]}')
    await client.detect_features()
    assert (client.engine.version, client.engine.cdi_directories) == ("28.0.1", ("/etc/cdi",))
    assert await answering("docker", "28.0.1 [name=seccomp]").version() == "28.0.1"


@pytest.mark.parametrize(
    ("output", "failure"),
    [
        ('{"ServerVersion": "", "ServerErrors": ["Cannot connect"]}', "Cannot connect"),
        ('{"ServerVersion": ""}', "it does not respond"),
        ("[]", "`docker info` printed no description of the engine"),
    ],
)
async def test_a_docker_client_without_its_engine_is_a_failure_despite_exit_code_0(answering, output, failure):
    assert await failure_of(answering("docker", output).detect_features()) == failure


async def test_a_missing_image_is_not_a_failure_of_the_engine(answering):
    assert await answering("podman", errors="Error: x: image not known", code=125).inspect("x") is None
    assert await failure_of(answering("podman", errors="Error: locked", code=125).inspect("x")) == "locked"


@pytest.mark.parametrize(
    ("output", "code", "is_index"), [('{"manifests": [{}]}', 0, True), ('{"layers": []}', 0, False), ("", 1, False)]
)
async def test_a_digest_is_an_index_only_if_the_registry_lists_manifests(answering, output, code, is_index):
    assert await answering("podman", output, code=code).is_index("x@sha256:0") is is_index


@pytest.mark.parametrize(("kind", "options"), [("podman", "--volumes --time=0"), ("docker", "--volumes")])
async def test_a_container_is_removed_at_once_with_its_volumes(answering, tmp_path, kind, options):
    await answering(kind).remove("c1")
    assert (tmp_path / "calls").read_text() == f"rm --force {options} -- c1\n"


async def test_a_pull_reports_its_layers_and_restores_the_usual_timeout(answering, tmp_path):
    client = answering("docker", "e2c54f4ec6c1: Downloading [=>]  2MB/9MB\re2c54f4ec6c1: Pull complete\n")
    progress = PullProgress()
    await client.pull("x", progress)
    assert (str(progress), client.timeout_seconds) == ("1 of 1 layers, 1.9 MiB received", 60)
    assert (tmp_path / "calls").read_text() == "pull -- x\n"


@pytest.mark.parametrize(("errors", "failure"), [("Trying\nError: denied", "Error: denied"), ("", "exit code 125")])
async def test_a_failed_pull_has_the_engines_last_words(answering, errors, failure):
    assert await failure_of(answering("podman", errors=errors, code=125).pull("x", PullProgress())) == failure


async def test_podman_never_pulls_a_file_of_the_host(answering, tmp_path):
    failure = await failure_of(answering("podman").pull("tarball:x.tar", PullProgress()))
    assert failure == "podman would read tarball:x.tar from this host; put a registry before the name"
    assert not (tmp_path / "calls").exists()
