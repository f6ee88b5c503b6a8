"""Pack the kit: gpulayer, its Python and the hardware suite, for a host that has no network. Needs micromamba.

    .ci/run gpu-kit [--engine-for host.json] [DIRECTORY]

On the host, unpack the first part with `tar xzf`, and run gpulayer-kit/run. Put further parts beside the first.
"""

import argparse
import json
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.cache import CACHE
from tests.hardware import pack_engine
from tests.hardware.host import commit_of

ROOT = Path(__file__).parents[2]
NAME = "gpulayer-kit"
PART_BYTES_MAX = 32 * 2**20
SUITE = ("tests/hardware", "tests/bench/bench_suspend.py", "tests/bench/suspend", "tests/null_gpu/tokenizer.py")
# These only install engines and fetch weights from a network.
UNUSED_PACKAGES = ("uv", "hf-xet")
UNUSED_OF_PYTHON = (
    *("__pycache__", "site-packages", "config-3*", "test", "idlelib", "ensurepip", "pydoc_data", "turtle*"),
    *("tkinter", "_tkinter*", "readline*", "_curses*", "_test*"),
)
LIBRARIES = ("bz2", "crypto", "expat", "ffi", "gcc_s", "lzma", "mpdec", "sqlite3", "ssl", "uuid", "z", "zstd")
RUN = """#!/bin/sh
# Try gpulayer on this host's GPUs. `./run --help` lists the options.
set -e
kit=$(dirname "$(readlink -f "$0")")
# Without cached bytecode, every command would compile its modules again.
"$kit/python/bin/python3" -I -m compileall -qq -j0 "$kit/python/lib" || true
exec "$kit/python/bin/python3" -I -m tests.hardware --kit "$kit" "$@"
"""


def add_python(prefix):
    """Copy conda-forge's Python, which runs in any directory and on any glibc. Return its site-packages."""
    version = (ROOT / ".python-version").read_text().strip()
    source = CACHE / f"kit-python-{version}"
    if not (source / "bin/python3").exists():
        # OpenSSL reads its configuration from the prefix that is compiled into it.
        options = ["-q", "-y", "-p", source, "--relocate-prefix", "/nonexistent", "--override-channels"]
        subprocess.run(["micromamba", "create", *options, "-c", "conda-forge", f"python={version}"], check=True)
    modules = f"lib/python{version}"
    shutil.copytree(source / modules, prefix / modules, ignore=shutil.ignore_patterns(*UNUSED_OF_PYTHON))
    (prefix / "bin").mkdir()
    shutil.copy(source / "bin/python3", prefix / "bin")
    for name in LIBRARIES:
        for library in (source / "lib").glob(f"lib{name}.so.*"):
            shutil.copy(library, prefix / "lib", follow_symlinks=False)
    subprocess.run(["strip", "--strip-unneeded", prefix / "bin/python3", *prefix.rglob("*.cpython-*.so")], check=True)
    return prefix / modules / "site-packages", version


def add_product(packages, version):
    locked = (ROOT / "executable/requirements.txt").read_text().splitlines()
    pins = [line for line in locked if not line.startswith("#") and line.partition("==")[0] not in UNUSED_PACKAGES]
    pack_engine.install_wheels(pins, packages, version, glibc="2_28")
    for path in ("gpulayer", *SUITE):
        (packages / path).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / path).is_dir():
            shutil.copytree(ROOT / path, packages / path, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / path, packages / path)


def _readable_by_all(member):
    """A gateway and one job run under other accounts, whatever the umask was here."""
    mode = 0o755 if member.isdir() or member.mode & 0o100 else 0o644
    return member.replace(mode=mode, uid=0, gid=0, uname="root", gname="root", deep=False)


def pack(output, host=None):
    """Return the parts. `host` is the content of a report's host.json, and adds an engine for that host."""
    output.mkdir(parents=True, exist_ok=True)
    for old in output.glob(f"{NAME}.*"):
        old.unlink()
    first = output / f"{NAME}.1.tar.gz"
    with tempfile.TemporaryDirectory() as work:
        kit = Path(work) / NAME
        add_product(*add_python(kit / "python"))
        (kit / "commit").write_text(commit_of(None))
        (kit / "run").write_text(RUN)
        (kit / "run").chmod(0o755)
        if host:
            engine = pack_engine.pack(host, lambda number: output / f"{NAME}.{number + 2}", PART_BYTES_MAX)
            (kit / "engine.json").write_text(json.dumps(engine))
        with tarfile.open(first, "w:gz", compresslevel=6) as archive:
            archive.add(kit, NAME, filter=_readable_by_all)
    if first.stat().st_size > PART_BYTES_MAX:
        sys.exit(f"{first} has {first.stat().st_size} bytes, and the limit is {PART_BYTES_MAX}")
    return sorted(output.glob(f"{NAME}.*"))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "dist/gpu-kit")
    parser.add_argument("--engine-for", type=Path, metavar="FILE", help="the host.json of a report from that host")
    given = parser.parse_args()
    if missing := [each for each in ("micromamba", "strip") if not shutil.which(each)]:
        parser.error(f"install {' and '.join(missing)} first")
    host = given.engine_for and json.loads(given.engine_for.read_text())
    for part in pack(given.directory, host):
        print(f"{part}: {part.stat().st_size / 2**20:.1f} MiB, for {platform.machine()}")


if __name__ == "__main__":
    main()
