"""Install a Python environment with uv, once for all jobs of a node. Only wheels are used, so no build runs."""

import errno
import os
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path

import httpx
import structlog
import trio

from gpulayer.core.serving.environments import ENVIRONMENTS, JUPYTERLAB, Environment, needs_headers, packages_of
from gpulayer.model.errors import Refused
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.host.pythons import PRIVATE_PYTHON_HINT, VERSIONS, can_download_python, choose_python
from gpulayer.runtime.host.software import find_uv
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.runtime.weights.installers import InstallerFailed, run_installer
from gpulayer.system.outbound import outbound

log = structlog.get_logger()

# Each environment gets these scripts.
_SERVERS = ("embedding_server.py", "speech_server.py", "notebook_server.py")
CPU_TORCH = {"UV_TORCH_BACKEND": "cpu"}
CPU_TORCH_INDEX = "https://download.pytorch.org/whl/cpu/torch/"
EXPECTED_BYTES_WITH_CPU_TORCH = 3 * 2**30
INDEX_SECONDS_MAX = 5.0
# With one of these, an administrator has chosen where packages come from.
_CHOOSES_SOURCE = re.compile(r"(UV|PIP)_(.*INDEX(_URL)?|FIND_LINKS|OFFLINE|TORCH_BACKEND)")
# Of NVIDIA's driver, on Linux and in WSL.
_DRIVER_FILES = ("proc/driver/nvidia", "dev/nvidiactl", "dev/dxg")
_NO_PYTHON_HINT = (
    "let the node reach uv's Python downloads or a mirror (UV_PYTHON_INSTALL_MIRROR under [env]), "
    "or install Python 3.12 with its headers under /usr or /usr/local"
)
_NO_HEADERS_HINT = (
    "install Python's headers (apt install python3-dev, or dnf install python3-devel), "
    "or set UV_PYTHON_INSTALL_MIRROR under [env]"
)
# A host that is set up for pip needs no second set-up.
_PIP_SETTINGS = {"PIP_INDEX_URL": "UV_DEFAULT_INDEX", "PIP_FIND_LINKS": "UV_FIND_LINKS"}


async def suits_cpu_torch(name: str, env: Mapping[str, str]) -> bool:
    """Return whether to try PyTorch's build for CPUs, which saves 3 GiB of CUDA, but has an index of its own."""
    if not name.startswith(("transformers[serving]==", "sentence-transformers==")):
        return False
    if any(value and _CHOOSES_SOURCE.fullmatch(variable) for variable, value in env.items()):
        return False
    if any((host_root() / path).exists() for path in _DRIVER_FILES):
        return False
    with trio.move_on_after(INDEX_SECONDS_MAX), suppress(httpx.HTTPError, Refused):
        route = await trio.to_thread.run_sync(outbound, CPU_TORCH_INDEX, env)
        async with httpx.AsyncClient(**route.httpx_options()) as client:
            return not (await client.head(CPU_TORCH_INDEX)).is_error
    return False


def cache_of(directory: Path) -> Path:
    """Return where an installation keeps its packages until it succeeds, so that a retry needs only the others."""
    return directory.with_suffix(".cache")


def _remove_unfinished_downloads(cache: Path) -> None:
    for path in cache.glob(".tmp*"):
        if path.is_dir():
            remove_tree(path)


async def install(name: str, directory: Path, env: Mapping[str, str], written_bytes: Callable[[], int]) -> None:
    """Raises Refused or OSError. `name` is that of an env:// reference. `written_bytes` may block."""
    await trio.to_thread.run_sync(remove_tree, directory)
    # The cache is on the same disk, so that files are linked instead of copied.
    cache = cache_of(directory)
    uv = await _prepare_uv(directory, cache, env, written_bytes)
    environment = ENVIRONMENTS.get(name, Environment())
    try:
        await _create(uv, directory, name, env)
        await uv("pip", "install", *await _options(environment, directory, env), "--", *packages_of(name))
    except Refused as error:
        if os.strerror(errno.ENOSPC) in error.message:
            await trio.to_thread.run_sync(remove_tree, cache)
        raise
    await trio.to_thread.run_sync(remove_tree, cache)
    for server in _SERVERS:
        await _copy(files(__package__) / server, directory / server)
    await trio.to_thread.run_sync(os.sync)


async def install_tools(
    packages: Sequence[str], cache: Path, env: Mapping[str, str], written_bytes: Callable[[], int]
) -> Path:
    """Install what another installation needs into its cache, and return the interpreter. Raises Refused or OSError."""
    directory = cache / "tools"
    await trio.to_thread.run_sync(remove_tree, directory)
    uv = await _prepare_uv(directory, cache / "uv", env, written_bytes)
    python = await trio.to_thread.run_sync(choose_python)
    # Ubuntu 22.04's Python is too old for an engine, but not for these tools. Without any, uv downloads one.
    wanted = python.path if python is not None and python.has_wheels else ">=3.10"
    await uv("venv", "--allow-existing", "--no-project", str(directory), "--python", wanted)
    await uv("pip", "install", "--python", f"{directory}/bin/python", "--only-binary", ":all:", "--", *packages)
    return directory / "bin/python"


async def _prepare_uv(
    directory: Path, cache: Path, env: Mapping[str, str], written_bytes: Callable[[], int]
) -> Callable[..., Awaitable[None]]:
    """Return a function that runs uv for the environment in `directory`."""
    if (program := find_uv(env)) is None:
        hint = "install uv on the node, or the engine itself, or podman or Docker"
        raise Refused("the node has no uv with which to install it", hint=hint, code="install_failed")
    await trio.to_thread.run_sync(_remove_unfinished_downloads, cache)
    of_pip = {ours: env[its] for its, ours in _PIP_SETTINGS.items() if env.get(its)}
    own = {"UV_CACHE_DIR": str(cache), "UV_PYTHON_INSTALL_DIR": f"{directory}/python", "NO_COLOR": "1"}
    settings = {**of_pip, **env, **own}
    # uv refuses --managed-python together with any preference. That is right only for the one that forbids a download.
    if settings.get("UV_PYTHON_PREFERENCE") != "only-system":
        settings.pop("UV_PYTHON_PREFERENCE", None)
    return partial(_run_uv, program, settings, written_bytes)


async def _create(uv: Callable[..., Awaitable[None]], directory: Path, name: str, env: Mapping[str, str]) -> None:
    """Create an empty environment whose interpreter every job of this node may run."""
    create = ("venv", "--allow-existing", "--no-project", str(directory), "--python")
    python = await trio.to_thread.run_sync(choose_python)
    # In this case, the node has reported headers that only the download brings (runtime/host/software.py).
    wants_headers = python is not None and not python.has_headers and needs_headers(name) and can_download_python(env)
    if python is not None and python.has_wheels and (python.is_public or os.geteuid()) and not wants_headers:
        await uv(*create, python.path)
        return
    try:
        # uv downloads this interpreter into the environment.
        await uv(*create, VERSIONS[0], "--managed-python")
    except Refused as error:
        # JupyterLab has wheels for further versions. So may a declared engine, which the installation will show.
        is_built_in_engine = name in ENVIRONMENTS and name != JUPYTERLAB
        if python is None or (is_built_in_engine and not python.has_wheels):
            text = f"the node has no final release of Python 3.11 to 3.14, and {error.message}"
            raise Refused(text, hint=_NO_PYTHON_HINT, code="install_failed") from error
        if wants_headers:
            text = f"the node's Python has no headers, so the engine needs another Python, and {error.message}"
            raise Refused(text, hint=_NO_HEADERS_HINT, code="install_failed") from error
        if not python.is_public and not os.geteuid():
            log.warning("weights.private_python", python=python.path, reason=error.message, hint=PRIVATE_PYTHON_HINT)
        await uv(*create, python.path)


async def _options(environment: Environment, directory: Path, env: Mapping[str, str]) -> list[str]:
    options = ["--python", f"{directory}/bin/python", "--only-binary", ":all:", "--compile-bytecode"]
    # A PyTorch for another CUDA version has other dependencies than the locked one.
    if environment.lock and env.get("UV_TORCH_BACKEND", "cpu") == "cpu":
        # As constraints, the versions leave the choice of PyTorch's variant to the node, which may need no CUDA.
        await _copy(files(__package__) / "locks" / environment.lock, directory / "constraints.txt")
        # uv splits this option's value at spaces.
        options += ["--constraints", (directory / "constraints.txt").absolute().as_uri()]
    if environment.torch_backend:
        options += ["--torch-backend", environment.torch_backend]
    if environment.own_index:
        options += ["--index", environment.own_index]
    return options


async def _copy(source: Traversable, target: Path) -> None:
    await trio.Path(target).write_bytes(await trio.to_thread.run_sync(source.read_bytes))
    await trio.Path(target).chmod(0o644)


async def _run_uv(program: str, env: Mapping[str, str], written_bytes: Callable[[], int], *arguments: str) -> None:
    settings = " ".join(value for name, value in env.items() if name.startswith("UV_"))
    mirrors = re.findall(r"https?://[^\s,]+", settings)
    try:
        await run_installer([program, "--quiet", *arguments], env, written_bytes, urls=mirrors)
    except InstallerFailed as failure:
        hint = "check that the node reaches a package index (UV_DEFAULT_INDEX under [env]), or install the engine"
        raise Refused(f"uv cannot install it: {failure.summary}", hint=hint, code="install_failed") from None
