"""Unpack a release of llama.cpp. Blocks.

lib/                the programs and libraries of all its archives, which find each other through $ORIGIN
bin/llama-server    a script that checks the job's GPUs, and then becomes the real server
"""

import gzip
import io
import os
import re
import shutil
import tarfile
import zlib
from collections.abc import Callable, Sequence
from importlib.resources import files
from pathlib import Path
from typing import IO

from gpulayer.core.serving.llama_releases import MIRROR_VARIABLE
from gpulayer.model.errors import Refused
from gpulayer.runtime.storage.removal import remove_tree

# The unpacked size, as a multiple of the archive's: the room that is made, and the limit.
EXPECTED_GROWTH = 3
GROWTH_MAX = 20
MEMBERS_MAX = 2000
_HEADER_BYTES_MAX = 2**20
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.+-]{0,200}")

# A backend that does not load leaves llama-server on the CPU without an error. Vulkan ignores CUDA_VISIBLE_DEVICES.
_LAUNCHER = r"""
export GGML_VK_VISIBLE_DEVICES=
if [ "$backend" = CPU ] || [ -z "$GPULAYER_GPU_UUIDS" ]; then
    exec "$server" "$@"
fi
if [ "$backend" = Vulkan ]; then
    python=$GPULAYER_PYTHON
    [ -x "$python" ] || python=python3
    GGML_VK_VISIBLE_DEVICES=$(timeout 60 "$python" -I "${0%/*}/vulkan_devices.py") || exit
fi
# With this variable, a server without a GPU would announce that it runs on the CPU.
devices=$(unset LLAMA_ARG_N_GPU_LAYERS; timeout 120 "$server" --list-devices) || exit
seen=$(echo "$devices" | grep -c "^ *$backend[0-9]*: ")
assigned=$(echo "$GPULAYER_GPU_UUIDS" | tr , '\n' | grep -c .)
if [ "$seen" = 0 ]; then
    echo "error: No devices were found by llama.cpp's $backend backend" >&2
    exit 1
elif [ "$seen" != "$assigned" ]; then
    echo "error: llama.cpp sees $seen GPUs, but the job has $assigned; remove what overrides CUDA_VISIBLE_DEVICES" >&2
    exit 1
fi
exec "$server" "$@"
"""


class _BoundedGzip(gzip.GzipFile):
    """tarfile reads an extended header into memory, whatever size that claims, in pieces of 1 MiB."""

    def read(self, size: int | None = -1) -> bytes:
        if size is None or not 0 <= size < _HEADER_BYTES_MAX:
            raise tarfile.TarError("a header is too long")
        return super().read(size)


def unpack(archives: Sequence[Path], backend: str, target: Path, check_cancelled: Callable[[], None]) -> None:
    """Raises Refused or OSError."""
    remove_tree(target)
    (target / "lib").mkdir(parents=True)
    try:
        for archive in archives:
            _extract(archive, target / "lib", check_cancelled)
        if not (target / "lib/llama-server").is_file():
            raise tarfile.TarError("it has no llama-server")
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, ValueError, RecursionError) as error:
        remove_tree(target)
        hint = f"name another version, or check the files at {MIRROR_VARIABLE}"
        raise Refused(f"the archive is unusable: {error}", hint=hint, code="install_failed") from error
    write_launcher(target, "lib/llama-server", backend)
    with (files(__package__) / "vulkan_devices.py").open("rb") as script:
        _write(script, target / "bin/vulkan_devices.py")


def write_launcher(target: Path, server: str, backend: str, preamble: str = "") -> None:
    """Write bin/llama-server for the real `server`, which is a path below `target`. `preamble` is shell text."""
    (target / "bin").mkdir()
    script = f'#!/bin/sh\n{preamble}server="${{0%/*}}/../{server}"\nbackend={backend}{_LAUNCHER}'
    _write(io.BytesIO(script.encode()), target / "bin/llama-server")


def _extract(archive: Path, target: Path, check_cancelled: Callable[[], None]) -> None:
    """Take the files of the archive's top folder. Only plain names are created, so no path or link leaves `target`."""
    bytes_left = GROWTH_MAX * archive.stat().st_size
    with _BoundedGzip(archive) as stream, tarfile.TarFile(fileobj=stream) as tar:
        for count, member in enumerate(tar):
            check_cancelled()
            bytes_left -= abs(member.size)
            if bytes_left < 0 or count >= MEMBERS_MAX:
                raise tarfile.TarError("it unpacks to too many files or bytes")
            name = member.name.removeprefix("./").partition("/")[2]
            if member.isdir() or not _NAME.fullmatch(name) or os.path.lexists(target / name):
                continue
            link = member.linkname.rpartition("/")[2] if member.islnk() else member.linkname
            if member.isreg() and (content := tar.extractfile(member)):
                _write(content, target / name)
            elif _NAME.fullmatch(link):
                (target / name).symlink_to(link)
            else:
                raise tarfile.TarError(f"{name} is neither a file nor a link within its folder")


def _write(content: IO[bytes], path: Path) -> None:
    with open(path, "xb") as file:
        shutil.copyfileobj(content, file)
        file.flush()
        os.fchmod(file.fileno(), 0o555)
        os.fsync(file.fileno())
