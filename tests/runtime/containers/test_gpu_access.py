"""Doctor's findings about an engine that cannot pass NVIDIA GPUs."""

import os

import pytest

from gpulayer.runtime.containers import cdi
from gpulayer.runtime.containers.commands import Engine
from gpulayer.runtime.containers.gpu_access import gpu_problems

UNNAMED = "no CDI specification names GPU-a, so containers cannot use it"
TOO_OLD = "podman 5.0.3 cannot read a CDI specification with additionalGids, so containers get no GPU"
NO_TOOLKIT = "containers cannot use the GPUs"
PLAIN = "GPU-a GPU-b"
WITH_GROUPS = "GPU-a GPU-b additionalGids"


@pytest.mark.parametrize(
    ("kind", "version", "files", "expected"),
    [
        ("podman", "5.0.3", {"n.yaml": PLAIN}, []),
        ("podman", "5.0.3", {"n.txt": PLAIN}, [UNNAMED]),
        ("podman", "5.0.3", {"n.json": "GPU-b"}, [UNNAMED]),
        ("podman", "5.0.3", {"n.yaml": WITH_GROUPS}, [TOO_OLD]),
        ("podman", "5.0.3", {"n.yaml": WITH_GROUPS, "m.json": PLAIN}, []),
        ("podman", "5.1.0", {"n.yaml": WITH_GROUPS}, []),
        ("docker", "26.0.1", {}, [NO_TOOLKIT]),
        ("docker", "26.0.1", {"nvidia-cdi-hook": ""}, []),
        ("docker", "26.0.1", {"n.yaml": PLAIN}, []),
        ("docker", "26.0.1", {"n.yaml": WITH_GROUPS}, [NO_TOOLKIT]),
        ("docker", "26.1.0", {"n.yaml": WITH_GROUPS}, []),
    ],
)
def test_an_engine_needs_a_readable_specification_or_the_hook(tmp_path, monkeypatch, kind, version, files, expected):
    monkeypatch.setattr(cdi, "DIRECTORIES", (str(tmp_path),))
    monkeypatch.setattr(os, "defpath", str(tmp_path / "none"))
    for name, text in files.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    env = {"PATH": str(tmp_path)}
    engine = Engine(kind=kind, path=kind, owner="", env=env, version=version, cdi_directories=(str(tmp_path),))
    assert [each.text for each in gpu_problems(engine, version, ["GPU-a", "GPU-b"])] == expected
