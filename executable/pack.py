"""Bundle the installed gpulayer with its Python, and append the result to the launcher. `executable/build` runs this.

Usage: pack.py COMPILER_PREFIX OUTPUT, in an empty working directory.
"""

import gzip
import hashlib
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from itertools import takewhile
from pathlib import Path

from bundle import Bundle

import gpulayer

HERE = Path(__file__).parent
GLIBC_FLOOR = (2, 28)
LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|NOTICE)", re.IGNORECASE)


def main(compiler: Path, output: Path) -> None:
    tools = f"{compiler}/bin/{platform.machine()}-conda-linux-gnu-"
    bundle = Path("bundle").absolute()
    copied = Bundle(bundle, compiler, tools)
    copied.build()
    notices = licenses(copied.sources, compiler)
    (bundle / "LICENSES.txt").write_text(notices)
    (bundle / "MANIFEST").write_text("".join(f"{path.relative_to(bundle)}\n" for path in sorted(bundle.rglob("*"))))
    packed = gzip.compress(b"".join(records(bundle)), mtime=0)
    name = f"gpulayer-{gpulayer.__version__}-{hashlib.sha256(packed).hexdigest()[:16]}"
    launcher = Path("launcher")
    options = ["-O2", "-s", "-Wall", "-Werror", f'-DBUNDLE_NAME="{name}"', f"-DBUNDLE_BYTES={len(packed)}"]
    zlib = [f"-I{compiler}/include", f"{compiler}/lib/libz.a"]
    subprocess.run([f"{tools}gcc", *options, HERE / "launcher.c", *zlib, "-o", launcher], check=True)
    needs = {file: glibc_needed(file, tools) for file in (launcher, *bundle.rglob("*")) if is_elf(file)}
    if too_new := [str(file) for file, version in needs.items() if version > GLIBC_FLOOR]:
        sys.exit(f"these files need a glibc newer than {GLIBC_FLOOR[0]}.{GLIBC_FLOOR[1]}: {', '.join(too_new)}")
    output.parent.mkdir(parents=True, exist_ok=True)
    temporary = output.with_name(f"{output.name}.new")
    temporary.write_bytes(launcher.read_bytes() + packed)
    temporary.chmod(0o755)
    temporary.replace(output)
    floor = ".".join(map(str, max(needs.values())))
    print(f"{output}: {output.stat().st_size / 1e6:.1f} MB, {name}, needs glibc {floor}")


def is_elf(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def glibc_needed(file: Path, tools: str) -> tuple[int, ...]:
    symbols = subprocess.run([f"{tools}objdump", "-p", file], check=True, capture_output=True, text=True).stdout
    return max(((2, int(minor)) for minor in re.findall(r"GLIBC_2\.(\d+)", symbols)), default=(2, 0))


def records(bundle: Path) -> Iterator[bytes]:
    """Yield the bundle in the format that launcher.c reads, directories before their content."""
    for path in sorted(bundle.rglob("*")):
        if path.is_symlink():
            kind, content = "l", os.fsencode(os.readlink(path))
        elif path.is_dir():
            kind, content = "d", b""
        else:
            kind, content = "x" if os.access(path, os.X_OK) else "f", path.read_bytes()
        yield f"{kind} {len(content)} {path.relative_to(bundle)}\n".encode() + content


def licenses(sources: set[Path], compiler: Path) -> str:
    """Return the list of the packages that own `sources`, followed by their licence texts."""
    used = {source.resolve() for source in sources}
    found: dict[str, tuple[str, dict[str, str]]] = {}
    for wheel in metadata.distributions():
        files = [Path(str(file.locate())).resolve() for file in wheel.files or ()]
        if not used.isdisjoint(files):
            fields = wheel.metadata
            classified = [each.split(" :: ")[-1] for each in fields.get_all("Classifier", []) if "License ::" in each]
            name = ", ".join(fields.get_all("License-Expression") or classified or fields.get_all("License") or ())
            texts = [file for file in files if ".dist-info/" in str(file) and LICENSE_FILE.match(file.name)]
            found[f"{wheel.name} {wheel.version}"] = (name.partition("\n")[0], contents(texts) or header(files))
    for record in (*Path(sys.base_prefix).glob("conda-meta/*.json"), *compiler.glob("conda-meta/zlib-*.json")):
        package, prefix = json.loads(record.read_text()), record.parents[1]
        if prefix == compiler or not used.isdisjoint((prefix / file).resolve() for file in package["files"]):
            texts = [*Path(package["extracted_package_dir"]).glob("*/licenses/**/*")]
            found[f"{package['name']} {package['version']}"] = (package["license"], contents(texts))
    ordered = sorted(found.items(), key=lambda item: item[0].lower())
    lines = ["This executable contains the following software. SQLite is in the public domain.", ""]
    lines += [f"{title}: {name}" for title, (name, _) in ordered]
    for title, (_, texts_by_name) in ordered:
        for name, text in texts_by_name.items():
            lines += ["", f"==== {title}: {name}", "", text]
    return "\n".join(lines)


def contents(files: list[Path]) -> dict[str, str]:
    return {"/".join(file.parts[-2:]): file.read_text(errors="replace") for file in sorted(files) if file.is_file()}


def header(files: list[Path]) -> dict[str, str]:
    """Return the leading comment of a package's largest module, where a package without a licence file has the text."""
    module = max((file for file in files if file.suffix == ".py"), key=os.path.getsize)
    return {module.name: "\n".join(takewhile(lambda line: line.startswith("#"), module.read_text().splitlines()))}


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
