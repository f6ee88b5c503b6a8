"""Install a Python environment with uv, once for all jobs of a node. Only wheels are used, so no build runs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path

import trio

from gpulayer.model.errors import Refused
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.shim.tree import printable

# Room for vLLM with PyTorch and CUDA's libraries, before their real size is known.
EXPECTED_BYTES = 12 * 2**30
INSTALL_SECONDS_MAX = 3600.0
# A host that is set up for pip needs no second set-up.
_PIP_SETTINGS = {"PIP_INDEX_URL": "UV_DEFAULT_INDEX", "PIP_FIND_LINKS": "UV_FIND_LINKS"}


async def install(packages: str, directory: Path, env: Mapping[str, str]) -> None:
    """Raises Refused or OSError. `packages` is the name of an env:// reference."""
    await trio.to_thread.run_sync(remove_tree, directory)
    wanted = re.split(r",(?![^[]*\])", packages)
    # The cache is on the same disk, so that files are linked instead of copied, and it is removed afterwards.
    cache = directory.with_suffix(".cache")
    of_pip = {ours: env[its] for its, ours in _PIP_SETTINGS.items() if env.get(its)}
    settings = {
        **of_pip,
        **env,
        "UV_CACHE_DIR": str(cache),
        "UV_PYTHON_INSTALL_DIR": f"{directory}/python",
        "NO_COLOR": "1",
    }
    create = ("venv", "--allow-existing", "--no-project", "--python", _python(), str(directory))
    options = ("--python", f"{directory}/bin/python", "--only-binary", ":all:", "--compile-bytecode")
    try:
        for arguments in (create, ("pip", "install", *options, "--", *wanted)):
            problem = f"it took more than {INSTALL_SECONDS_MAX:g}s"
            with trio.move_on_after(INSTALL_SECONDS_MAX):
                done = await trio.run_process(
                    ["sh", "-c", 'umask 022; exec "$@"', "sh", _uv(env), "--quiet", *arguments],
                    env=settings,
                    cwd="/",
                    capture_stdout=True,
                    stderr=subprocess.STDOUT,
                    check=False,
                )
                if not done.returncode:
                    continue
                problem = printable(" ".join(done.stdout[:2000].decode(errors="replace").split())[:400])
            hint = "check that the node reaches a package index (UV_DEFAULT_INDEX under [env]), or install the engine"
            raise Refused(f"uv cannot install it: {problem}", hint=hint, code="install_failed")
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(remove_tree, cache)
    server = files(__package__) / "embedding_server.py"
    await trio.Path(directory / server.name).write_bytes(await trio.to_thread.run_sync(server.read_bytes))
    await trio.Path(directory / server.name).chmod(0o644)
    await trio.to_thread.run_sync(os.sync)


def _python() -> str:
    # The single executable's interpreter cannot have an environment. uv then finds one, or downloads it.
    return "3.12" if getattr(sys, "frozen", False) else os.path.realpath(sys.executable)


def _uv(env: Mapping[str, str]) -> str:
    beside = os.pathsep.join((os.path.dirname(sys.executable), env.get("PATH", os.defpath)))
    if (found := shutil.which("uv", path=beside)) is None:
        hint = "install uv on the node, or the engine itself, or podman or Docker"
        raise Refused("the node has no uv with which to install it", hint=hint, code="install_failed")
    return found
