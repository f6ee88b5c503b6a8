"""Pack the vLLM that was built for a host's PyTorch, without what that host has or its cards do not need."""

import hashlib
import json
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from compression.zstd import CompressionParameter
from importlib import metadata
from pathlib import Path

from tests.cache import CACHE

VLLM_FOR_TORCH = {"2.11.0": "0.26.0", "2.13.0": "0.32.0", "2.14.0": "0.36.0"}
# Kernels and compilers for models and media that the suite does not use.
UNUSED_PACKAGES = re.compile(
    r"torchcodec|pynv|flashinfer|tilelang|nvidia-|nvtx|fastsafetensors|instanttensor|quack-|tokenspeed-|humming-"
)
UNUSED_FILES = {"the kernels for experts": "_moe_C*.so", "the server in Rust": "vllm-rs"}
# vLLM uses FlashAttention 3 on Hopper, and 2 on the other cards.
HOPPER = "9.0"
GLIBC_OF_VLLM = "2_31"
_COMPRESSION = {
    CompressionParameter.compression_level: 12,
    CompressionParameter.enable_long_distance_matching: 1,
    CompressionParameter.window_log: 27,
}


def _uv(*arguments, python, glibc=GLIBC_OF_VLLM, **options):
    target = ["--python-version", python, "--python-platform", f"{platform.machine()}-manylinux_{glibc}"]
    command = [sys.executable, "-m", "uv", "--quiet", "--cache-dir", CACHE / "uv", "pip", *arguments, *target]
    command += ["--python", sys.executable, "--only-binary", ":all:"]
    return subprocess.check_output(command, text=True, **options)


def install_wheels(pins, directory, python, glibc=GLIBC_OF_VLLM):
    _uv("install", "--no-deps", "--link-mode", "copy", "--target", directory, *pins, python=python, glibc=glibc)
    shutil.rmtree(directory / "bin", ignore_errors=True)  # their first lines name this machine's Python


def _name_of(requirement):
    return re.sub(r"[-_.]+", "-", re.match(r"[\w.-]+", requirement)[0]).lower()


def _missing_on(host, vllm, work):
    """Return the pins of what vLLM needs and the host lacks."""
    has = host["packages"]
    needs = [each for each in vllm.requires if "extra ==" not in each and not UNUSED_PACKAGES.match(_name_of(each))]
    # The host's own versions stay, even where a package would ask for others.
    own = work / "own.txt"
    own.write_text("".join(f"{name}=={version.partition('+')[0]}\n" for name, version in has.items() if version))
    wanted = "\n".join(each for each in needs if _name_of(each) not in has)
    options = ["--overrides", own, "--no-header", "--no-annotate"]
    resolved = _uv("compile", "-", *options, python=host["python"], input=wanted)
    return [pin for pin in resolved.split() if _name_of(pin) not in has and not UNUSED_PACKAGES.match(_name_of(pin))]


def _write_archive(host, version, unused_files, archive):
    with tempfile.TemporaryDirectory(dir=archive.parent) as work:
        packages = Path(work) / "packages"
        install_wheels([f"vllm=={version}"], packages, host["python"])
        (vllm,) = metadata.distributions(name="vllm", path=[str(packages)])
        install_wheels(_missing_on(host, vllm, Path(work)), packages, host["python"])
        for pattern in unused_files:
            for path in list((packages / "vllm").rglob(pattern)):
                path.unlink()
        with tarfile.open(Path(work) / "new", "w:zst", options=_COMPRESSION) as new:
            new.add(packages, ".")
        (Path(work) / "new").rename(archive)


def pack(host, path_of_part, part_bytes_max):
    """Write the parts, and return what tests/hardware/brought_engine.py needs to know."""
    torch = host["packages"].get("torch", "").partition("+")[0]
    if torch not in VLLM_FOR_TORCH:
        sys.exit(f"the host has PyTorch {torch or 'not at all'}, but an engine needs {' or '.join(VLLM_FOR_TORCH)}")
    version = VLLM_FOR_TORCH[torch]
    unused = dict(UNUSED_FILES)
    if host["compute_capabilities"] == [HOPPER]:
        unused["FlashAttention 2"] = "_vllm_fa2_C*.so"
    elif HOPPER not in host["compute_capabilities"]:
        unused["FlashAttention 3"] = "_vllm_fa3_C*.so"

    key = hashlib.sha256(Path(__file__).read_bytes() + json.dumps(host, sort_keys=True).encode()).hexdigest()
    archive = CACHE / "kit-engines" / f"{key[:16]}.tar.zst"
    if not archive.exists():
        archive.parent.mkdir(parents=True, exist_ok=True)
        _write_archive(host, version, unused.values(), archive)
    parts = {}
    with open(archive, "rb") as file:
        while content := file.read(part_bytes_max):
            path = path_of_part(len(parts))
            path.write_bytes(content)
            parts[path.name] = hashlib.sha256(content).hexdigest()
    left_out = [*unused, "FlashInfer and the other packages of kernels"]
    return {"vllm": version, "python": host["python"], "torch": torch, "left_out": left_out, "parts": parts}
