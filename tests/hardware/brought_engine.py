"""Install the vLLM that pack_engine.py has put into a kit, on top of the host's PyTorch."""

import hashlib
import io
import json
import shutil
import subprocess
import tarfile

NO_ENGINE = "vllm on PATH, or a kit that was packed with --engine-for"
_PROGRAM = """#!{python}
import sys
from vllm.entrypoints.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
"""


def install(kit, python):
    """Return the program `vllm` and its description, or None and what is missing. `python` describes the host's."""
    if kit is None or not (kit / "engine.json").exists():
        return None, NO_ENGINE
    engine = json.loads((kit / "engine.json").read_text())
    has = python.get("version"), python.get("packages", {}).get("torch", "").partition("+")[0]
    if has != (engine["python"], engine["torch"]):
        return None, f"Python {engine['python']} with PyTorch {engine['torch']}, for which this kit's vLLM was packed"

    vllm = kit / "engine/bin/vllm"
    if not vllm.exists():
        # A part that is still arriving does not have its checksum yet.
        if missing := [name for name, digest in engine["parts"].items() if _digest_of(kit.parent / name) != digest]:
            return None, f"{', '.join(missing)}, complete and in {kit.parent}"
        _unpack(kit / "engine", [kit.parent / name for name in engine["parts"]], python)
    return vllm, f"vLLM {engine['vllm']}, trimmed: without {', '.join(engine['left_out'])}"


def _digest_of(path):
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else None


def _unpack(prefix, parts, python):
    shutil.rmtree(prefix, ignore_errors=True)
    subprocess.run([python["executable"], "-m", "venv", "--without-pip", prefix], check=True)
    packages = prefix / f"lib/python{python['version']}/site-packages"
    with tarfile.open(fileobj=io.BytesIO(b"".join(part.read_bytes() for part in parts)), mode="r|zst") as archive:
        archive.extractall(packages, filter="data")
    # Unlike a bare path, this also reads the host's own .pth files.
    lines = [f"import site; site.addsitedir({each!r})\n" for each in python["package_directories"]]
    (packages / "host.pth").write_text("".join(lines))
    # Some of vLLM's files are templates, which do not compile.
    subprocess.run([prefix / "bin/python", "-m", "compileall", "-qq", "-j0", packages])
    # The program comes last, because it marks the installation as complete.
    (prefix / "bin/vllm").write_text(_PROGRAM.format(python=prefix / "bin/python"))
    (prefix / "bin/vllm").chmod(0o755)
