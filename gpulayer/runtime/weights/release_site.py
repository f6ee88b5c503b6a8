"""Download llama.cpp's archives from GitHub or a mirror. The store checks their digests."""

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import msgspec
import trio
from msgspec import Struct

from gpulayer.core.serving.llama_releases import MIRROR_VARIABLE, Release
from gpulayer.model.errors import Refused
from gpulayer.model.trees.weights import File, Manifest
from gpulayer.shim.tree import printable
from gpulayer.system.outbound import outbound

RELEASES = "https://github.com/ggml-org/llama.cpp/releases"
API = "https://api.github.com/repos/ggml-org/llama.cpp/releases/tags"
SILENCE_SECONDS_MAX = 30.0
# Below a client's timeout of 30 s.
LIST_SECONDS_MAX = 20.0
LIST_BYTES_MAX = 4 * 2**20
ARCHIVE_BYTES_MAX = 4 * 2**30
REDIRECTS_MAX = 5


class _Asset(Struct):
    name: str
    size: int
    digest: str | None = None


class _Listing(Struct):
    assets: list[_Asset]


class ReleaseSite:
    def __init__(self, env: Mapping[str, str]) -> None:
        self._env = env
        self._mirror = env.get(MIRROR_VARIABLE, "").strip().rstrip("/")
        self._base = self._mirror or f"{RELEASES}/download"

    async def manifest(self, release: Release) -> Manifest:
        """Ask the site for the sizes and digests of a release that is not pinned. Raises Refused."""
        with trio.move_on_after(LIST_SECONDS_MAX):
            describe = self._on_mirror if self._mirror else self._on_github
            files = [await describe(release, name) for name in release.archives]
            for file in files:
                if not re.fullmatch("[0-9a-f]{64}", file.digest) or not 0 < file.size <= ARCHIVE_BYTES_MAX:
                    raise self._lacking(release, f"{_shown(self._base)} has no size and SHA-256 for {file.path}")
            return Manifest(reference=f"env://{release.name}", files=tuple(files))
        raise _unreachable(release, self._base, f"no response within {LIST_SECONDS_MAX:g}s")

    async def download(self, release: Release, file: File, target: Path) -> None:
        """Append the rest of an archive to `target`, and no more than its size. Raises Refused or OSError."""
        async with await trio.open_file(target, "ab") as partial:
            start = await partial.tell()
            if start >= file.size:
                return
            async with self._get(release, f"{self._base}/{release.tag}/{file.path}", start) as response:
                at = start if response.status_code == 206 else 0  # a mirror may ignore the range
                async for piece in response.aiter_raw():
                    await partial.write(piece[max(0, start - at) : file.size - at])
                    at += len(piece)
                    if at >= file.size:
                        break

    async def _on_mirror(self, release: Release, name: str) -> File:
        url = f"{self._mirror}/{release.tag}/{name}"
        async with self._get(release, url) as response:
            size = int(response.headers.get("Content-Length", 0))
        return File(name, size, digest_in(await self._read(release, f"{url}.sha256")))

    async def _on_github(self, release: Release, name: str) -> File:
        try:
            listing = msgspec.json.decode(await self._read(release, f"{API}/{release.tag}"), type=_Listing)
        except ValueError, RecursionError:
            raise _unreachable(release, API, "its response is malformed") from None
        for asset in listing.assets:
            if asset.name == name:
                return File(name, asset.size, (asset.digest or "").removeprefix("sha256:"))
        raise self._lacking(release, f"llama.cpp {release.tag} has no {name}")

    async def _read(self, release: Release, url: str) -> bytes:
        content = bytearray()
        async with self._get(release, url) as response:
            async for piece in response.aiter_raw():
                content += piece
                if len(content) > LIST_BYTES_MAX:
                    raise _unreachable(release, url, "its response is too long")
        return bytes(content)

    @asynccontextmanager
    async def _get(self, release: Release, url: str, start: int = 0) -> AsyncIterator[httpx.Response]:
        headers = {"Accept-Encoding": "identity"}
        if start:
            headers["Range"] = f"bytes={start}-"
        location = url
        try:
            # GitHub redirects to another host, for which the choice of a proxy may differ.
            for _ in range(REDIRECTS_MAX):
                route = await trio.to_thread.run_sync(outbound, location, self._env)
                async with (
                    httpx.AsyncClient(timeout=SILENCE_SECONDS_MAX, **route.httpx_options()) as client,
                    client.stream("GET", location, headers=headers) as response,
                ):
                    if response.is_success:
                        yield response
                        return
                    if response.status_code == 404:
                        raise self._lacking(release, f"{_shown(url)} does not exist")
                    if not response.has_redirect_location:
                        raise _unreachable(release, url, f"status {response.status_code}")
                    location = str(response.url.join(response.headers["Location"]))
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError, OverflowError) as error:
            raise _unreachable(release, url, str(error) or type(error).__name__) from error
        raise _unreachable(release, url, "too many redirects")

    def _lacking(self, release: Release, problem: str) -> Refused:
        hint = f"name a build that {RELEASES} lists with that file"
        if self._mirror:
            hint = (
                f"copy {_originals(release)} to {_shown(self._mirror)}/{release.tag}/; "
                "a version that you name also needs the output of sha256sum in ARCHIVE.sha256"
            )
        return Refused(problem, hint=hint, code="install_failed")


def digest_in(checksum_file: bytes) -> str:
    """Return the only SHA-256 in the output of sha256sum or a similar tool, or an empty string."""
    # PowerShell writes UTF-16 and capitals.
    text = checksum_file.replace(b"\0", b"").decode("ascii", errors="replace").lower()
    digests: set[str] = set(re.findall(r"\b[0-9a-f]{64}\b", text))
    return digests.pop() if len(digests) == 1 else ""


def _unreachable(release: Release, url: str, problem: str) -> Refused:
    hint = (
        f"set HTTPS_PROXY under [env] in the node's configuration; or copy {_originals(release)} to URL/{release.tag}/ "
        f'on a web server, and set {MIRROR_VARIABLE} = "URL" under [env]. Then restart the daemon'
    )
    # With this code, the leader downloads for a node that is offline.
    return Refused(f"cannot download {_shown(url)}: {printable(problem[:200])}", hint=hint, code="hub_unreachable")


def _originals(release: Release) -> str:
    return " and ".join(f"{RELEASES}/download/{release.tag}/{name}" for name in release.archives)


def _shown(url: str) -> str:
    """Return a URL without its user name and password."""
    return re.sub("(?<![^/])[^/]*@", "", url)
