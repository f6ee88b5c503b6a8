"""The software that a node reports, on a host that consists of a test's files."""

from types import SimpleNamespace

import pytest

from gpulayer.runtime.host import software
from gpulayer.runtime.host.pythons import VERSIONS

PACKAGES = "lib/python3.12/site-packages"


@pytest.fixture
def detect(tmp_path, monkeypatch):
    def detect(files=(), env=None, *, wsl=False, container=False, has_wheels=True, has_headers=False):
        for name in files:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text("debug = False\ncuda: Optional[str] = '12.8'\n")
            (tmp_path / name).chmod(0o755)
        python = SimpleNamespace(has_wheels=has_wheels, has_headers=has_headers, version="3.13")
        monkeypatch.setattr(software, "choose_python", lambda: python)
        monkeypatch.setattr(software, "is_wsl", lambda: wsl)
        monkeypatch.setattr(software, "is_plain_container", lambda: container)
        monkeypatch.setattr(software, "glibc_version", lambda: "2.36")
        monkeypatch.setattr(software, "ARCHITECTURE", "x64")
        monkeypatch.setattr(software, "_LIBRARY_DIRECTORIES", ())
        monkeypatch.setattr(software, "sys", SimpleNamespace(executable=str(tmp_path / "own/python")))
        paths = {"PATH": str(tmp_path / "bin"), "LD_LIBRARY_PATH": f":{tmp_path}/lib"}
        return software.detect_software(paths | {"UV_OFFLINE": "1"} | (env or {}))

    return detect


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ({}, {}),
        ({"wsl": True, "container": True}, {"in-wsl": ""}),
        ({"container": True}, {"in-container": ""}),
        ({"has_headers": True}, {"python-headers": "3.13"}),
        ({"has_wheels": False}, {"python-headers": VERSIONS[0]}),
        ({"files": ["bin/clang", "own/uv"]}, {"compiler": "", "uv": ""}),
        ({"files": ["bin/gcc", "bin/uv"], "env": {"CC": "icc"}}, {"uv": ""}),
        ({"files": ["bin/icc"], "env": {"CC": "icc"}}, {"compiler": ""}),
        ({"files": ["lib/libgomp.so.1"]}, {"libgomp": ""}),
        ({"files": ["bin/vllm"]}, {}),
        ({"files": [f"{PACKAGES}/vllm-0.9.1.dist-info/RECORD"]}, {}),
        ({"files": ["bin/vllm", f"{PACKAGES}/vllm-0.9.1+cpu.dist-info/RECORD"]}, {"vllm": "0.9.1"}),
        (
            {"files": ["bin/vllm", f"{PACKAGES}/vllm-0.9.1.dist-info/RECORD", f"{PACKAGES}/torch/version.py"]},
            {"vllm": "0.9.1", "vllm-cuda": "12.8"},
        ),
    ],
)
def test_a_node_reports_exactly_what_it_has(detect, host, expected):
    assert detect(**host) == {"glibc": "2.36", "x64": ""} | expected


@pytest.mark.parametrize(
    ("env", "has_headers"),
    [
        ({}, True),
        ({"UV_TORCH_BACKEND": "cu129", "HTTPS_PROXY": "http://proxy.invalid"}, True),
        ({"UV_DEFAULT_INDEX": "https://mirror.invalid"}, False),
        ({"PIP_INDEX_URL": "https://mirror.invalid"}, False),
        ({"PIP_FIND_LINKS": "/wheels"}, False),
        ({"UV_DEFAULT_INDEX": "https://mirror.invalid", "UV_PYTHON_INSTALL_MIRROR": "file:///pythons"}, True),
        ({"UV_PYTHON_DOWNLOADS": "never", "UV_PYTHON_INSTALL_MIRROR": "file:///pythons"}, False),
    ],
)
def test_a_node_that_can_download_a_python_has_headers_and_one_with_only_a_package_mirror_has_none(
    detect, env, has_headers
):
    assert ("python-headers" in detect(env={"UV_OFFLINE": ""} | env)) == has_headers
