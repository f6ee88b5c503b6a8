"""Listing and downloading llama.cpp's archives, with a transport that opens no socket."""

import json
from types import SimpleNamespace

import httpx
import pytest

from gpulayer.core.serving.llama_releases import Release
from gpulayer.model.errors import Refused
from gpulayer.model.trees.weights import File
from gpulayer.runtime.weights import release_site
from gpulayer.runtime.weights.release_site import ReleaseSite

RELEASE = Release("b1", "x64")
NAME = "llama-b1-bin-ubuntu-x64.tar.gz"
DIGEST = "a" * 64
MIRROR = {"LLAMA_CPP_MIRROR": " https://ann:password@mirror.invalid/ "}


def response(status, body=b"", **headers):
    return httpx.Response(status, headers={"Content-Length": str(len(body)), **headers}, stream=httpx.ByteStream(body))


def assets(**changes):
    other = {"name": "other", "size": 1}
    own = {"name": NAME, "size": 5, "digest": f"sha256:{DIGEST}"} | changes
    return response(200, json.dumps({"assets": [other, own]}).encode())


@pytest.fixture
def site(monkeypatch):
    site = SimpleNamespace(responses=[], requests=[])

    async def handle(_, request):
        site.requests.append((request.url.path, request.headers.get("Range"), request.headers["Accept-Encoding"]))
        if isinstance(next_one := site.responses.pop(0), Exception):
            raise next_one
        return next_one

    route = SimpleNamespace(httpx_options=lambda: {"verify": False, "trust_env": False})
    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", handle)
    monkeypatch.setattr(release_site, "outbound", lambda *_: route)
    return site


async def test_a_mirror_and_github_describe_a_release_alike(mock_clock, site):
    site.responses += [assets(), response(200, b"12345"), response(200, f"{DIGEST.upper()}  x".encode("utf-16"))]
    for env in ({}, MIRROR):
        manifest = await ReleaseSite(env).manifest(RELEASE)
        assert (manifest.reference, manifest.files) == ("env://llama.cpp-x64==1", (File(NAME, 5, DIGEST),))
    paths = ["/repos/ggml-org/llama.cpp/releases/tags/b1", f"/b1/{NAME}", f"/b1/{NAME}.sha256"]
    assert site.requests == [(path, None, "identity") for path in paths]


async def test_each_failure_names_its_remedy_without_the_mirrors_password(mock_clock, site, snapshot):
    cases = [
        ({}, [assets(name="renamed")]),
        ({}, [assets(digest=None)]),
        ({}, [assets(size=0)]),
        ({}, [assets(size=2**33)]),
        ({}, [response(200, b"<html>")]),
        ({}, [response(200, b" " * (4 * 2**20 + 1))]),
        (MIRROR, [response(404)]),
        (MIRROR, [response(200, b"1"), response(200, f"{DIGEST} {'b' * 64}".encode())]),
        (MIRROR, [response(503)]),
        (MIRROR, [response(302, Location="/again") for _ in range(5)]),
        (MIRROR, [httpx.ConnectError("no route")]),
        (MIRROR, [httpx.ReadTimeout("")]),
    ]
    lines = []
    for env, site.responses in cases:
        with pytest.raises(Refused) as caught:
            await ReleaseSite(env).manifest(RELEASE)
        lines += [f"{caught.value.code}: {caught.value.message}", f"  hint: {caught.value.hint}"]
    assert "\n".join(lines) == snapshot


@pytest.mark.parametrize(
    ("present", "status", "body", "ranges"),
    [
        (b"", 200, b"12345 and more", [None, None]),
        (b"12", 206, b"345", ["bytes=2-"] * 2),
        (b"12", 200, b"12345", ["bytes=2-"] * 2),
        (b"12345", 416, b"", []),
    ],
)
async def test_a_download_appends_exactly_what_is_missing(mock_clock, site, tmp_path, present, status, body, ranges):
    (tmp_path / "partial").write_bytes(present)
    site.responses += [response(302, Location="/moved"), response(status, body)]
    await ReleaseSite(MIRROR).download(RELEASE, File(NAME, 5, DIGEST), tmp_path / "partial")
    assert (tmp_path / "partial").read_bytes() == b"12345"
    assert [each[:2] for each in site.requests] == list(zip([f"/b1/{NAME}", "/moved"], ranges, strict=False))
