"""Install conda-forge's CUDA build of llama.cpp (core/serving/llama_conda.py), once for all jobs of a node.

conda/              the packages. They stay off a job's PATH, because they bring an nvcc and an openssl.
bin/llama-server    a script that checks the job's GPUs, and then becomes the real server
build               which build was taken

The installer, py-rattler, lives in the cache beside that directory, and is removed with it.
"""

import errno
import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import Any

import trio

from gpulayer.core.serving.conda_settings import settings_files, settings_in, without_credentials
from gpulayer.core.serving.llama_conda import CondaBuild, searches_for
from gpulayer.model.errors import Refused
from gpulayer.model.serving.conda_title import title_in, title_of_installed
from gpulayer.runtime.host.software import glibc_version
from gpulayer.runtime.storage.removal import remove_tree
from gpulayer.runtime.weights.environments import cache_of, install_tools
from gpulayer.runtime.weights.installers import InstallerFailed, run_installer
from gpulayer.runtime.weights.release_files import write_launcher
from gpulayer.system.outbound import settings_of

TOOLS = ("py-rattler==0.30.0", "pyyaml>=6,<7")
_SERVER = "conda/bin/llama-server"
_RECORD = "build"
_HINT = (
    "check that the node reaches conda-forge: set HTTPS_PROXY or a mirror (CONDA_CHANNEL_ALIAS) under [env], "
    "and restart the daemon; or put llama-server on the daemon's PATH; or run the model slowly with --gpus 0"
)


async def install(build: CondaBuild, directory: Path, env: Mapping[str, str], written_bytes: Callable[[], int]) -> None:
    """Raises Refused or OSError. `written_bytes` may block."""
    cache = cache_of(directory)
    await trio.to_thread.run_sync(remove_tree, directory)
    await trio.Path(cache).mkdir(mode=0o700, exist_ok=True)
    python = await install_tools(TOOLS, cache, env, written_bytes)
    script = cache / "conda_child.py"
    await trio.Path(script).write_bytes(await trio.to_thread.run_sync((files(__package__) / script.name).read_bytes))

    async def ask(request: dict[str, Any], network: Mapping[str, str]) -> Any:
        output = await run_installer(
            [str(python), "-I", str(script)],
            {**env, **network, "RATTLER_CACHE_DIR": str(cache)},
            written_bytes,
            urls=[request.get("channel", "")],
            stdin=json.dumps(request | {"daemon": os.getpid()}).encode(),
        )
        return json.loads(output.splitlines()[-1])

    try:
        settings = settings_in(await ask({"files": settings_files(env)}, {}), env)
        request = {
            "channel": settings.channel,
            "searches": searches_for(build),
            "glibc": glibc_version() or "0",
            "prefix": str(directory / "conda"),
            "cache": str(cache),
        }
        # Until _finish has removed conda's records, the directory has the mirror's password.
        await trio.Path(directory).mkdir(mode=0o700)
        versions = await ask(request, _beside_own_settings(settings.network, env))
    except InstallerFailed as failure:
        await trio.to_thread.run_sync(remove_tree, directory)
        if os.strerror(errno.ENOSPC) in failure.output:
            await trio.to_thread.run_sync(remove_tree, cache)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from None
        problem = InstallerFailed(without_credentials(failure.output)).summary
        raise Refused(f"py-rattler cannot install it: {problem}", hint=_HINT, code="install_failed") from None
    title = title_of_installed(versions["llama.cpp"], versions.get("cuda-version", build.cuda))
    await trio.to_thread.run_sync(_finish, directory, title)


def _beside_own_settings(network: Mapping[str, str], env: Mapping[str, str]) -> dict[str, str]:
    """Return those of conda's settings that the node has not made itself. The host's CAs are trusted in any case."""
    own = settings_of(env)
    if own.get("SSL_CERT_FILE") == os.environ.get("SSL_CERT_FILE"):
        own.pop("SSL_CERT_FILE", None)
    return {name: value for name, value in network.items() if not own.get(name)}


def _finish(directory: Path, title: str) -> None:
    if not title_in([title]) or not (directory / _SERVER).is_file():
        raise Refused("the channel's package is not a build of llama-server", hint=_HINT, code="install_failed")
    # These records have the URLs of the packages, with the mirror's password, and every job may read the directory.
    remove_tree(directory / "conda/conda-meta")
    (directory / _RECORD).write_text(f"{title}\n")
    (directory / _RECORD).chmod(0o444)
    # Build 6800 needs the variable for tool calls. It is the default of later builds.
    preamble = f'echo "{title}" >&2\nexport LLAMA_ARG_JINJA="${{LLAMA_ARG_JINJA-1}}"\n'
    write_launcher(directory, _SERVER, "CUDA", preamble)
    directory.chmod(0o755)
    remove_tree(cache_of(directory))
    os.sync()


def installed_title(directory: Path) -> str:
    """Return which build a set's directory has, or an empty string. Blocks."""
    with suppress(OSError):
        return title_in((directory / _RECORD).read_text(errors="replace").splitlines())
    return ""
