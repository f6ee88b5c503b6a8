"""Downloading, unpacking and starting a release of llama.cpp, and the choice of PyTorch's index."""

import io
import json
import os
import subprocess
import sys
import tarfile
from contextlib import closing

import pytest
import trio

from gpulayer.core.serving.environments import TRANSFORMERS, VLLM
from gpulayer.core.serving.llama_releases import Release
from gpulayer.model.errors import Refused
from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE
from gpulayer.runtime.weights import environments, release_site
from gpulayer.runtime.weights.release_files import unpack
from gpulayer.runtime.weights.release_site import ReleaseSite
from gpulayer.runtime.weights.vulkan_devices import Device, indices_of
from tests.serving.llama_mirror import Mirror, fake_build

CUDA = Release("b13000", "cuda-12.8-x64")


@pytest.fixture
def mirror(tmp_path):
    (tmp_path / "cudart").mkdir()
    (tmp_path / "cudart/libcudart.so.12").touch()
    with closing(Mirror(tmp_path / "mirror")) as mirror:
        mirror.add(CUDA, fake_build(tmp_path / "build"), tmp_path / "cudart")
        yield mirror


@pytest.mark.parametrize(
    ("backend", "assigned", "seen", "starts"),
    [
        *[("CUDA", "a", 1, True), ("CUDA", "a,b", 2, True), ("CUDA", "a", 0, False), ("CUDA", "a", 2, False)],
        *[("CUDA", "", 0, True), ("Vulkan", "", 0, True), ("Vulkan", "GPU-absent", 1, False)],
    ],
)
def test_the_server_starts_only_with_exactly_its_gpus(mirror, tmp_path, backend, assigned, seen, starts):
    unpack([mirror.root / CUDA.tag / name for name in CUDA.archives], backend, tmp_path / "a set", lambda: None)
    assert (tmp_path / "a set/lib/libcudart.so.12").exists()
    devices = "\n".join(f"  {backend}{index}: L4 (23034 MiB, 22000 MiB free)" for index in range(seen))
    env = {"PATH": os.defpath, "GPULAYER_GPU_UUIDS": assigned, "DEVICES": devices, "GPULAYER_PYTHON": sys.executable}
    done = subprocess.run([tmp_path / "a set/bin/llama-server", "--version"], env=env, capture_output=True)
    assert (done.returncode == 0) == starts, done.stderr


def test_vulkan_devices_are_identified_and_never_guessed():
    devices = [Device(0x1002, "cc"), Device(0x10DE, "aa01"), Device(0x10DE, "bb02"), Device(0x1002, "cc")]
    assert indices_of(["GPU-bb-02"], devices, is_amd=False) == [2]
    assert indices_of(["GPU-bb-02", "GPU-ff"], devices, is_amd=False) == []
    assert indices_of(["GPU-1"], devices, is_amd=True) == [0]
    assert indices_of(["GPU-1"], [*devices, Device(0x1002, "dd")], is_amd=True) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "top/../../llama-server"},
        {"type": tarfile.SYMTYPE, "linkname": "../../a.tar.gz"},
        {"type": tarfile.FIFOTYPE},
        {"size": 10**7},
        {"pax_headers": {"comment": "x" * 2**21}},
    ],
)
def test_a_bad_archive_leaves_nothing(tmp_path, fields):
    member = tarfile.TarInfo("top/llama-server")
    for name, value in fields.items():
        setattr(member, name, value)
    with tarfile.open(tmp_path / "a.tar.gz", "w:gz") as tar:
        tar.addfile(member, io.BytesIO(bytes(member.size)))
    with pytest.raises(Refused):
        unpack([tmp_path / "a.tar.gz"], "CPU", tmp_path / "set", lambda: None)
    assert os.listdir(tmp_path) == ["a.tar.gz"]


def test_the_api_and_a_mirror_describe_the_same_files_and_a_download_resumes(mirror, tmp_path, monkeypatch):
    manifest = trio.run(ReleaseSite(mirror.env).manifest, CUDA)
    assets = [{"name": file.path, "size": file.size, "digest": f"sha256:{file.digest}"} for file in manifest.files]
    (mirror.root / "api").mkdir()
    (mirror.root / "api" / CUDA.tag).write_text(json.dumps({"assets": assets}))
    monkeypatch.setattr(release_site, "API", f"{mirror.url}/api")
    assert trio.run(ReleaseSite({}).manifest, CUDA) == manifest

    archive = mirror.root / CUDA.tag / CUDA.archives[0]
    content = archive.read_bytes()
    archive.write_bytes(content + b"surplus")
    (tmp_path / "partial").write_bytes(content[:50])
    trio.run(ReleaseSite(mirror.env).download, CUDA, manifest.files[0], tmp_path / "partial")
    assert (tmp_path / "partial").read_bytes() == content


@pytest.mark.parametrize("url", ["/srv/mirror", "127.0.0.1:1", "http://[", "http://127.0.0.1:port"])
def test_a_malformed_mirror_is_an_error(url):
    with pytest.raises(Refused):
        trio.run(ReleaseSite({"LLAMA_CPP_MIRROR": url}).manifest, CUDA)


def test_pytorch_for_cpus_is_taken_only_without_a_gpu_and_if_its_index_answers(mirror, tmp_path, monkeypatch):
    def suits(name=TRANSFORMERS, index="/", **env):
        monkeypatch.setattr(environments, "CPU_TORCH_INDEX", mirror.url.replace("/moved", index))
        return trio.run(environments.suits_cpu_torch, name, env)

    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    assert suits()
    assert not suits(VLLM)
    assert not suits(index="/absent")
    assert not suits(UV_DEFAULT_INDEX=mirror.url)
    assert not suits(UV_TORCH_BACKEND="cu129")
    (tmp_path / "proc/driver/nvidia").mkdir(parents=True)
    assert not suits()
