"""Build the null GPU's libraries against the headers that an engine has installed.

Each library exports every function of the real one. A function is either written in C, or listed here as having no
effect, or else reports its call and fails. So no test passes because a call has been ignored by accident.
"""

import hashlib
import re
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.cache import CACHE

SOURCES = Path(__file__).with_name("c")
FAKES = Path(__file__).parents[1] / "fakes"
DRIVER = "libcuda.so.1"


class Library(NamedTuple):
    source: Path
    prefix: str
    """Of its functions, as a regular expression."""
    not_supported: int
    """Its error for a call that is not modelled."""
    without_effect: str
    """The functions that only compute, wait, free or tune, as regular expressions for their names after the prefix."""


CUDA_DRIVER = Library(
    FAKES / "fake_cuda.c",
    "cu",
    801,
    """
    CtxSetLimit FuncSetCacheConfig DevicePrimaryCtxRelease MemSetAccess ModuleUnload LibraryUnload StreamSynchronize
    TensorMapEncodeTiled Logs(Register|Unregister)Callback
    """,
)
ON_TOP = {
    "libcudart": Library(
        SOURCES / "runtime.c",
        "_*cuda",
        801,
        """
        RegisterFatBinaryEnd RegisterVar UnregisterFatBinary DeviceEnablePeerAccess SetDeviceFlags
        Event(Destroy|Query|Synchronize) Stream(Destroy|Query) ThreadExchangeStreamCaptureMode
        Graph(Destroy|ExecDestroy|ExecUpdate|Launch|RetainUserObject) UserObjectRelease
        """,
    ),
    "libcublas": Library(
        SOURCES / "cublas.c",
        "cublas",
        15,
        r"Destroy Set(MathMode|PointerMode|SmCountTarget|Stream|Workspace) [SDH]?[Gg]em[mv]\w* [SD]dot DotEx",
    ),
    "libcublasLt": Library(
        SOURCES / "cublas_lt.c",
        "cublasLt",
        15,
        r"Matmul (MatmulDesc|MatmulPreference|MatrixLayout)(Destroy|SetAttribute)",
    ),
    "libnccl": Library(SOURCES / "nccl.c", "nccl", 5, "Bcast Comm(Abort|Destroy|Finalize) Group(Start|End)"),
}


class Built(NamedTuple):
    driver: Path
    on_top: list[Path]
    """They take the place of the engine's own copies."""


def build(headers, originals, runtime_headers=()):
    """Return the libraries, which are kept until a source changes.

    `headers` are directories, of which the first has cuda.h. `originals` are those with the libraries to replace.
    `runtime_headers` are for a libcudart of another major version, whose structures differ.
    """
    sources = [Path(__file__), *FAKES.glob("*.c"), *FAKES.glob("cuda/*"), *SOURCES.iterdir()]
    digest = hashlib.sha256(
        b"".join(map(Path.read_bytes, sorted(sources))) + repr((headers, originals)).encode()
    ).hexdigest()
    directory = CACHE / "null-gpu/libraries" / digest[:16]
    if not directory.exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as work:
            (Path(work) / "out").mkdir()
            _build_all(headers, originals, runtime_headers, Path(work) / "out")
            if not directory.exists():  # another process may have been faster
                (Path(work) / "out").rename(directory)
    return Built(directory / DRIVER, sorted(each for each in directory.iterdir() if each.name != DRIVER))


def _build_all(headers, originals, runtime_headers, out):
    header = (headers[0] / "cuda.h").read_text(errors="replace")
    declared = re.findall(r"CUDAAPI\s+(cu\w+)", header) + re.findall(r"#define\s+cu\w+\s+(?:\w+\()?(cu\w+)", header)
    _link(CUDA_DRIVER, set(declared), out / DRIVER, headers)
    for name, library in ON_TOP.items():
        real = [path for each in originals for path in each.glob(f"{name}.so.*") if path.suffixes[-2] == ".so"]
        for path in real[:1]:
            names = {each for each in _functions_of("-D", path) if re.match(library.prefix, each)}
            own_headers = runtime_headers if name == "libcudart" else ()
            _link(library, names, out / path.name, own_headers or headers, out / DRIVER)


def _link(library, names, target, headers, *linked):
    compiled = target.parent.parent / "compiled.o"
    includes = [f"-I{each}" for each in (FAKES, *headers)]
    _gcc("-Wall", "-Werror", "-DHAS_TOOLKIT", *includes, "-c", library.source, "-o", compiled)
    written = _functions_of(compiled)
    bodies = {_unversioned(name): name for name in written}
    without_effect = re.compile(f"{library.prefix}({'|'.join(library.without_effect.split())})")
    stubs, aliases = ["int null_gpu_unmodelled(const char *);"], []
    for name in sorted(names - written):
        base = _unversioned(name)
        # A numbered version has other parameters. A name without a number stands for the version that is written.
        if base in bodies and _with_default_stream(name) in (base, bodies[base]):
            aliases.append(f"-Wl,--defsym={name}={bodies[base]}")
        elif without_effect.fullmatch(base):
            stubs.append(f"int {name}() {{ return 0; }}")
        else:
            stubs.append(f"int {name}() {{ null_gpu_unmodelled(__func__); return {library.not_supported}; }}")
    compiled.with_name("stubs.c").write_text("\n".join(stubs))
    # Programs ask for the symbols of the toolkit's libraries with the file's name as their version.
    version = target.name if target.name.startswith(("libcudart", "libcublas")) else ""
    compiled.with_name("exports").write_text(f"{version} {{ global: {'; '.join(names)}; null_gpu_*; local: *; }};")
    linking = f"-Wl,-soname,{target.name},--version-script,{compiled.with_name('exports')},-Bsymbolic,-z,defs"
    _gcc("-shared", "-O0", compiled, compiled.with_name("stubs.c"), *linked, *aliases, linking, "-o", target)


def _with_default_stream(name):
    return re.sub(r"_pt(sz|ds)$", "", name)


def _unversioned(name):
    return re.sub(r"_v\d+$", "", _with_default_stream(name))


def _functions_of(*arguments):
    listed = subprocess.check_output(["nm", *arguments], text=True)
    return set(re.findall(r" [TW] (\w+)", listed))


def _gcc(*arguments):
    subprocess.run(["gcc", "-O1", "-g", "-fPIC", *arguments], check=True)
