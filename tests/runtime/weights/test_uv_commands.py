"""The commands with which uv installs an engine, for each kind of Python that a node may have."""

import errno
import os
from types import SimpleNamespace

import httpx
import pytest

from gpulayer.core.serving.environments import JUPYTERLAB, TRANSFORMERS, VLLM, Environment, name_for
from gpulayer.model.errors import Refused
from gpulayer.runtime.host.pythons import VERSIONS
from gpulayer.runtime.weights import environments
from gpulayer.runtime.weights.installers import InstallerFailed

BUILT_IN, DECLARED = "engine==1", "other==2"
MANAGED = f"{VERSIONS[0]} --managed-python"


def python(*, has_wheels=True, is_public=True, has_headers=True):
    return SimpleNamespace(path="/bin/py", has_wheels=has_wheels, is_public=is_public, has_headers=has_headers)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node whose uv fails with `output` if its command has the argument `failing`."""
    node = SimpleNamespace(python=python(), uid=1000, failing=None, output="offline", commands=[], uv="uv")
    node.directory = tmp_path / "key"

    async def run_installer(command, env, _written_bytes, *, urls):
        node.commands.append(" ".join(command).replace(str(tmp_path), ""))
        node.env, node.urls = env, urls
        if node.failing in command:
            raise InstallerFailed(node.output)
        os.makedirs(node.directory, exist_ok=True)

    known = {BUILT_IN: Environment(torch_backend="cu128", own_index="https://own.invalid")}
    monkeypatch.setattr(environments, "ENVIRONMENTS", known)
    monkeypatch.setattr(environments, "packages_of", lambda name: [name])
    monkeypatch.setattr(environments, "run_installer", run_installer)
    monkeypatch.setattr(environments, "choose_python", lambda: node.python)
    monkeypatch.setattr(environments, "find_uv", lambda _: node.uv)
    monkeypatch.setattr(os, "geteuid", lambda: node.uid)
    monkeypatch.setattr(os, "sync", lambda: None)
    (tmp_path / "key.cache/.tmp1").mkdir(parents=True)
    (tmp_path / "key.cache/wheel").touch()
    return node


def interpreters(node):
    return [each.partition("--python ")[2] for each in node.commands if " venv " in each]


async def test_an_installation_uses_pips_mirror_and_leaves_only_the_environment(node, tmp_path):
    (node.directory / "stale").mkdir(parents=True)
    env = {"PIP_INDEX_URL": "https://pip.invalid/simple", "PIP_FIND_LINKS": "", "HOMEPAGE": "https://no.invalid"}
    await environments.install(BUILT_IN, node.directory, env, int)
    options = "--only-binary :all: --compile-bytecode --torch-backend cu128 --index https://own.invalid"
    assert node.commands == [
        "uv --quiet venv --allow-existing --no-project /key --python /bin/py",
        f"uv --quiet pip install --python /key/bin/python {options} -- engine==1",
    ]
    assert (node.urls, "UV_FIND_LINKS" in node.env) == (["https://pip.invalid/simple"], False)
    assert os.listdir(tmp_path) == ["key"]
    assert sorted(os.listdir(node.directory)) == ["embedding_server.py", "notebook_server.py", "speech_server.py"]


@pytest.mark.parametrize(
    ("found", "uid", "failing", "expected"),
    [
        (python(), 0, None, ["/bin/py"]),
        (python(is_public=False), 1000, None, ["/bin/py"]),
        (python(is_public=False), 0, None, [MANAGED]),
        (python(is_public=False), 0, "--managed-python", [MANAGED, "/bin/py"]),
        (python(has_wheels=False), 1000, "--managed-python", [MANAGED, "/bin/py"]),
        (None, 1000, None, [MANAGED]),
    ],
)
async def test_python_is_downloaded_unless_every_job_can_use_the_nodes(node, found, uid, failing, expected):
    node.python, node.uid, node.failing = found, uid, failing
    await environments.install(DECLARED, node.directory, {}, int)
    assert interpreters(node) == expected
    assert node.commands[-1].endswith("--compile-bytecode -- other==2")


@pytest.mark.parametrize(
    ("name", "has_headers", "env", "expected"),
    [
        (VLLM, False, {}, MANAGED),
        (name_for("sglang", "2"), False, {}, MANAGED),
        (VLLM, True, {}, "/bin/py"),
        (VLLM, False, {"UV_OFFLINE": "1"}, "/bin/py"),
        (TRANSFORMERS, False, {}, "/bin/py"),
        (JUPYTERLAB, False, {}, "/bin/py"),
        ("vllm-proxy==1", False, {}, "/bin/py"),
    ],
)
async def test_python_is_downloaded_for_its_headers_only_if_the_engine_compiles(node, name, has_headers, env, expected):
    node.python = python(has_headers=has_headers)
    await environments.install(name, node.directory, env, int)
    assert interpreters(node) == [expected]


async def test_an_offline_node_installs_jupyterlab_with_a_python_that_no_engine_supports(node, monkeypatch):
    monkeypatch.setattr(environments, "ENVIRONMENTS", {JUPYTERLAB: Environment()})
    node.python, node.failing = python(has_wheels=False), "--managed-python"
    await environments.install(JUPYTERLAB, node.directory, {}, int)
    assert interpreters(node) == [MANAGED, "/bin/py"]


@pytest.mark.parametrize(("found", "name"), [(None, DECLARED), (python(has_wheels=False), BUILT_IN)])
async def test_an_offline_node_without_a_suitable_python_says_so(node, found, name):
    node.python, node.failing = found, "--managed-python"
    with pytest.raises(Refused, match=r"no final release of Python .* and uv cannot install it: offline") as caught:
        await environments.install(name, node.directory, {}, int)
    assert (caught.value.code, "UV_PYTHON_INSTALL_MIRROR" in caught.value.hint) == ("install_failed", True)


@pytest.mark.parametrize(("output", "kept"), [("offline", ["wheel"]), (os.strerror(errno.ENOSPC), [])])
async def test_finished_downloads_stay_for_a_retry_unless_the_disk_is_full(node, tmp_path, output, kept):
    node.failing, node.output = "pip", output
    with pytest.raises(Refused, match=f"uv cannot install it: {output}") as caught:
        await environments.install(DECLARED, node.directory, {}, int)
    assert [each.name for each in tmp_path.glob("key.cache/*")] == kept
    assert (caught.value.code, "UV_DEFAULT_INDEX" in caught.value.hint) == ("install_failed", True)


async def test_a_node_without_uv_names_the_alternatives(node):
    node.uv = None
    with pytest.raises(Refused, match="the node has no uv") as caught:
        await environments.install(DECLARED, node.directory, {}, int)
    hint = "install uv on the node, or the engine itself, or podman or Docker"
    assert (caught.value.code, caught.value.hint) == ("install_failed", hint)


@pytest.mark.parametrize(
    ("found", "wanted"), [(python(), "/bin/py"), (python(has_wheels=False), ">=3.10"), (None, ">=3.10")]
)
async def test_tools_accept_an_older_python(node, tmp_path, found, wanted):
    node.python = found
    (tmp_path / "tools").mkdir()
    assert await environments.install_tools(["a"], tmp_path, {}, int) == tmp_path / "tools/bin/python"
    assert (interpreters(node), (tmp_path / "tools").exists()) == ([wanted], False)
    assert node.commands[-1] == "uv --quiet pip install --python /tools/bin/python --only-binary :all: -- a"


@pytest.mark.parametrize(
    ("name", "env", "file", "status", "expected"),
    [
        ("sentence-transformers==1", {"UV_OFFLINE": "", "A": "1"}, "dev/null", 200, True),
        ("vllm==1", {}, "dev/null", 200, False),
        ("sentence-transformers==1", {"PIP_INDEX_URL": "x"}, "dev/null", 200, False),
        ("sentence-transformers==1", {}, "dev/dxg", 200, False),
        ("sentence-transformers==1", {}, "dev/null", 403, False),
        ("sentence-transformers==1", {}, "dev/null", None, False),
    ],
)
async def test_pytorch_for_cpus_needs_a_node_without_a_driver_or_a_mirror(
    tmp_path, monkeypatch, mock_clock, name, env, file, status, expected
):
    async def handle(*_):
        if status is None:
            raise httpx.ConnectError("offline")
        return httpx.Response(status)

    (tmp_path / "dev").mkdir()
    (tmp_path / file).touch()
    route = SimpleNamespace(httpx_options=lambda: {"verify": False, "trust_env": False})
    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", handle)
    monkeypatch.setattr(environments, "outbound", lambda *_: route)
    monkeypatch.setattr(environments, "host_root", lambda: tmp_path)
    assert await environments.suits_cpu_torch(name, env) is expected


@pytest.mark.parametrize(
    ("preference", "is_passed"), [("managed", False), ("only-managed", False), ("system", False), ("only-system", True)]
)
async def test_only_a_preference_that_forbids_the_download_reaches_uv(node, preference, is_passed):
    """uv refuses --managed-python together with any preference."""
    await environments.install(DECLARED, node.directory, {"UV_PYTHON_PREFERENCE": preference}, int)
    assert ("UV_PYTHON_PREFERENCE" in node.env) == is_passed
