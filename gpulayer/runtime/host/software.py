"""Detect the software that a node reports (model/nodes/software.py). Blocks briefly."""

import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.model.nodes.software import (
    ARM64,
    COMPILER,
    GLIBC,
    HEADERS_BY_DOWNLOAD,
    IN_CONTAINER,
    IN_WSL,
    OPENMP,
    OPENSSL,
    PYTHON_HEADERS,
    UV,
    VULKAN,
    VULKAN_AMD,
    VULKAN_NVIDIA,
    X64,
)
from gpulayer.runtime.host.environments import is_plain_container, is_wsl
from gpulayer.runtime.host.pythons import VERSIONS, can_download_python, choose_python
from gpulayer.shim import tree

_VERSION = r"[0-9]{1,9}(?:\.[0-9]{1,9}){0,3}"
ARCHITECTURE = {"x86_64": X64, "aarch64": ARM64}.get(os.uname().machine, "")
_LIBRARIES = {
    OPENMP: "libgomp.so.1",
    OPENSSL: "libssl.so.3",
    VULKAN: "libvulkan.so.1",
    VULKAN_NVIDIA: "libGLX_nvidia.so.0",
    VULKAN_AMD: "libvulkan_radeon.so",
}
_LIBRARY_DIRECTORIES = (f"/usr/lib/{os.uname().machine}-linux-gnu", "/usr/lib64", "/usr/lib", "/usr/local/lib")


def detect_software(env: Mapping[str, str]) -> dict[str, str]:
    """Return each name with its version, or "". `env` is the daemon's environment, with the node's [env] table."""
    path = env.get("PATH", os.defpath)
    found = {}
    if glibc := glibc_version():
        found[GLIBC] = glibc
    if is_wsl():
        found[IN_WSL] = ""
    elif is_plain_container():
        found[IN_CONTAINER] = ""
    if _has_compiler(env.get("CC", ""), path):
        found[COMPILER] = ""
    if find_uv(env):
        found[UV] = ""
    if (python := choose_python()) is None or not python.has_wheels:
        found[PYTHON_HEADERS] = VERSIONS[0]  # the one that uv downloads has them
    elif python.has_headers:
        found[PYTHON_HEADERS] = python.version
    elif can_download_python(env):
        found[PYTHON_HEADERS] = HEADERS_BY_DOWNLOAD
    if ARCHITECTURE:
        found[ARCHITECTURE] = ""
    return found | dict.fromkeys(_libraries(env), "") | dict(_engine_versions(path))


def glibc_version() -> str:
    """Return an empty string for another C library."""
    with suppress(ValueError, OSError):
        if version := re.search(_VERSION, os.confstr("CS_GNU_LIBC_VERSION") or ""):
            return version[0]
    return ""


def _libraries(env: Mapping[str, str]) -> Iterator[str]:
    directories = [*filter(None, env.get("LD_LIBRARY_PATH", "").split(":")), *_LIBRARY_DIRECTORIES]
    for name, file in _LIBRARIES.items():
        if any(os.path.exists(f"{directory}/{file}") for directory in directories):
            yield name


@cache
def cpuinfo() -> str:
    """Return the description of the first CPU."""
    return os.fsdecode(tree.read("/proc/cpuinfo")).partition("\n\n")[0]


def find_uv(env: Mapping[str, str]) -> str | None:
    return shutil.which("uv", path=os.pathsep.join((os.path.dirname(sys.executable), env.get("PATH", os.defpath))))


def _has_compiler(configured: str, path: str) -> bool:
    """Look for a compiler as Triton does."""
    names = [configured] if configured else ["gcc", "clang"]
    program = next(filter(None, (shutil.which(each, path=path) for each in names)), None)
    if program is None:
        return False
    # Debian's gcc only recommends the C library's headers. A compiler in another place brings its own.
    return not os.path.realpath(program).startswith("/usr/bin/") or os.path.exists("/usr/include/stdlib.h")


def _engine_versions(path: str) -> Iterator[tuple[str, str]]:
    """Yield the version of each installed Python engine, and as NAME-cuda the CUDA version of its PyTorch."""
    for name, engine in BUILT_IN.items():
        if not (program := engine.program and shutil.which(engine.program, path=path)):
            continue
        prefix = Path(os.path.realpath(program)).parent.parent
        with suppress(OSError):
            for record in sorted(prefix.glob(f"lib*/python3*/*-packages/{name}-[0-9]*.dist-info"))[-1:]:
                if version := re.match(_VERSION, record.name.removeprefix(f"{name}-")):
                    yield name, version[0]
                of_torch = os.fsdecode(tree.read(str(record.parent / "torch/version.py")))
                if cuda := re.search(rf"^cuda\b.*= *['\"]({_VERSION})['\"]", of_torch, re.MULTILINE):
                    yield f"{name}-cuda", cuda[1]
