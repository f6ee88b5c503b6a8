"""A GPU host on which llama.cpp's releases do not run installs it with the real py-rattler, from a tiny mirror."""

import os
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from gpulayer.core.serving.llama_conda import FOR_ALL_CARDS, NEWEST
from gpulayer.runtime.host.software import ARCHITECTURE
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.hub import gguf
from tests.fakes.nvml import FakeNvml
from tests.forking.process import with_constants
from tests.integration.daemon import Daemon, wait_for
from tests.serving.conda_mirror import PASSWORD, CondaMirror, offline_installer

pytestmark = pytest.mark.skipif(ARCHITECTURE != "x64", reason="needs x86-64")
# Any host then lacks what the releases need, as Debian 12 without Vulkan does.
AS_DEBIAN_12 = (
    "import gpulayer.runtime.host.software as host; host.glibc_version = lambda: '2.36'; del host._LIBRARIES['vulkan']"
)


@pytest.fixture
def mirror(tmp_path):
    with closing(CondaMirror(tmp_path / "mirror")) as mirror:
        mirror.add(6800, "12.6")
        mirror.add(7700, "13.0")
        mirror.add(7880, "12.9")
        mirror.add(8000, "13.2")
        mirror.add(8100, "12.9", glibc="9.0")
        mirror.add(9222, "")
        yield mirror


@pytest.fixture
def model(tmp_path):
    (tmp_path / "x.gguf").write_bytes(gguf())
    return str(tmp_path / "x.gguf")


def host_env(home, condarc):
    """Return the variables of a host with an H100, a driver for CUDA 13.0, and no llama-server."""
    nvml = FakeNvml(home, gpus=1)
    nvml.cuda = 13000
    nvml.write()
    (home / ".condarc").write_text(condarc)
    own = {"HOME": str(home), "CONDA_CHANNEL_ALIAS": "", "PATH": f"{os.path.dirname(sys.executable)}:/usr/bin:/bin"}
    return nvml.env() | offline_installer() | own


def started(node):
    command = node.command
    node.command = with_constants(AS_DEBIAN_12)
    node.start()
    node.command = command
    wait_for(lambda: node.call("GET", "/v1/nodes")[0]["devices"])
    return node


def files_with(text, *directories):
    files = (path for directory in directories for path in directory.rglob("*") if path.is_file())
    return [path for path in files if text.encode() in path.read_bytes()]


def test_serve_takes_the_newest_build_for_the_driver_from_the_users_mirror(make_daemon, mirror, model, tmp_path):
    node = started(make_daemon(env=host_env(tmp_path, f"custom_channels:\n  conda-forge: {mirror.url}\n")))
    served = node.cli("serve", model)
    assert served.returncode == 0, served.stderr
    assert "llama.cpp (from conda-forge)" in served.stderr
    status = node.wait_job("x", lambda status: status["warnings"])
    assert "llama.cpp b7880 for CUDA 12.9" in status["warnings"][0]["text"]
    assert [each["size_bytes"] > 0 for each in node.client().weights()] == [True, True]
    assert not list(node.data_dir.glob("weights/sets/*.cache"))
    with node.files_at_rest():
        assert files_with(PASSWORD, node.home) == []


@pytest.mark.full
def test_an_unreachable_mirror_names_the_next_steps_without_its_password(make_daemon, model, tmp_path):
    condarc = f"channel_alias: http://me:{PASSWORD}@127.0.0.1:1/t/{PASSWORD}\n"
    node = started(make_daemon(env=host_env(tmp_path, condarc)))
    served = node.cli("serve", model)
    assert (served.returncode, "CONDA_CHANNEL_ALIAS" in served.stderr, "127.0.0.1:1" in served.stderr) == (
        1,
        True,
        True,
    )
    assert PASSWORD not in served.stderr + node.log_path.read_text()

    (tmp_path / ".condarc").write_text(f"channel_alias: [{PASSWORD}")
    pulled = node.cli("model", "pull", f"env://{FOR_ALL_CARDS.name}")
    assert (".condarc is not valid YAML" in pulled.stderr, PASSWORD in pulled.stderr) == (True, False), pulled.stderr


@pytest.mark.full
def test_the_proxy_of_condarc_is_used(make_daemon, mirror, model, tmp_path):
    channel = f"http://me:{PASSWORD}@mirror.invalid/conda-forge"
    condarc = f"channels: [defaults, '{channel}']\nproxy_servers:\n  http: http://{mirror.address}\n"
    served = started(make_daemon(env=host_env(tmp_path, condarc))).cli("serve", model)
    assert served.returncode == 0, served.stderr
    assert all(each.startswith("http://mirror.invalid/conda-forge/") for each in mirror.requests)


def installers_of(node):
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if str(node.data_dir) in (command := path.read_text(errors="replace")) and "conda_child.py" in command:
                found[path.parent.name] = command
    return found


@pytest.mark.full
def test_an_installation_ends_with_its_daemon_and_is_repeated_and_can_be_removed(make_daemon, mirror, model, tmp_path):
    node = started(make_daemon(env=host_env(tmp_path, f"channel_alias: {mirror.url}\n")))
    mirror.is_open.clear()
    for name in ("x", "y"):
        assert node.cli("serve", model, "--name", name, "--model", name, "--detach").returncode == 0
    wait_for(lambda: any(each.endswith(".tar.bz2") for each in mirror.requests))
    (command,) = installers_of(node).values()
    assert PASSWORD not in command
    node.kill9()
    wait_for(lambda: not installers_of(node))
    mirror.is_open.set()
    started(node)
    for name in ("x", "y"):
        node.wait_ready(name)
        node.cli("job", "cancel", name)
        node.wait_ended(name)
    removed = node.cli("model", "remove", f"env://{NEWEST[1].name}")
    assert removed.returncode == 0, removed.stderr
    wait_for(lambda: not list(node.data_dir.glob("weights/sets/*/conda")))


@pytest.mark.full
@pytest.mark.root
def test_an_account_runs_what_a_root_daemon_has_installed_and_a_user_names_no_other_build(mirror):
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("ann")
        command = accounts.command(["sh", "-c", 'umask 077; exec "$@"', "sh", sys.executable, "-m", "gpulayer"])
        env = host_env(home, f"channel_alias: {mirror.url}\n")
        node = Daemon(home / "node", command=command, env=env)
        try:
            ann = UserOf(node.start(), "ann")
            script = '"$GPULAYER_WEIGHTS/bin/llama-server" --list-devices 2>&1'
            output = ann.run(script, weights=[f"env://{FOR_ALL_CARDS.name}"])
            assert output == ["llama.cpp b6800 for CUDA 12.6, from conda-forge", "  CUDA0: a GPU"]
            refused = ann.cli("model", "pull", f"env://{FOR_ALL_CARDS._replace(number='1234').name}")
            assert "the role user cannot install" in refused.stderr
        finally:
            node.end()
