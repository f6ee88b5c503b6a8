"""The interpreter of an engine's environment, with the real uv."""

import os
import sys
from functools import partial

import pytest
import trio

from gpulayer.core.serving.environments import VLLM
from gpulayer.model.errors import Refused
from gpulayer.runtime.host.pythons import choose_python
from gpulayer.runtime.weights import environments
from tests.serving.serve_command import engine_in_wheel, offline_index

REAL = os.path.realpath(sys.executable)
# The real interpreter, which reports the version of Ubuntu 22.04's python3.11.
CANDIDATE = f"""#!{REAL}
import sys, sysconfig
sysconfig.get_paths()
sys.version_info = (3, 11, 0, "candidate", 1)
exec(sys.argv[-1])
"""


@pytest.fixture(autouse=True)
def as_executable(monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)


def prefix_with(directory, script):
    (program := directory / "bin/python3.11").parent.mkdir(parents=True)
    program.write_text(script)
    program.chmod(0o755)
    return str(directory)


@pytest.mark.parametrize("script", [CANDIDATE, "#!/bin/sh\nexit 1\n"], ids=["candidate", "broken"])
def test_an_unsuitable_python_is_skipped(tmp_path, script):
    bad = prefix_with(tmp_path / "bad", script)
    good = prefix_with(tmp_path / "good", f'#!/bin/sh\nexec {REAL} "$@"\n')
    assert choose_python([bad, good]).path.startswith(good)


def test_without_a_suitable_python_or_a_download_the_error_has_the_next_step(tmp_path, monkeypatch):
    monkeypatch.setattr(environments, "choose_python", partial(choose_python, [prefix_with(tmp_path, CANDIDATE)]))
    engine_in_wheel(tmp_path)
    with pytest.raises(Refused, match="no final release of Python") as raised:
        trio.run(
            environments.install,
            "chatty==1.0",
            tmp_path / "env",
            {"PATH": os.defpath} | offline_index(tmp_path),
            lambda: 0,
        )
    assert "UV_PYTHON_INSTALL_MIRROR" in raised.value.hint


def test_if_a_python_with_headers_cannot_be_downloaded_no_package_is_and_the_error_names_them(tmp_path, monkeypatch):
    bare = prefix_with(tmp_path / "bare", f'#!/bin/sh\nexec {REAL} "$@"\n')
    monkeypatch.setattr(environments, "choose_python", partial(choose_python, [bare]))
    env = {"PATH": os.defpath, "UV_PYTHON_INSTALL_MIRROR": (tmp_path / "empty").as_uri()} | offline_index(tmp_path)
    with pytest.raises(Refused, match="the node's Python has no headers") as raised:
        trio.run(environments.install, VLLM, tmp_path / "env", env, lambda: 0)
    assert "apt install python3-dev" in raised.value.hint
    assert not (tmp_path / "env/pyvenv.cfg").exists()
