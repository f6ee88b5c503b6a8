"""On a slow line, a limit ends only what makes no progress."""

import os
from contextlib import closing

import pytest
import trio

from gpulayer.model.errors import Refused
from gpulayer.runtime.weights import environments, installers
from tests.fakes.hub import PAGE, FakeHub

pytestmark = pytest.mark.full

# The first try downloads for three times the limit, and then hangs.
UV = """#!/bin/sh
test "$2" = venv && exec mkdir -p "$5" "$UV_CACHE_DIR"
test -e "$UV_CACHE_DIR/15" && exit
for n in $(seq 15); do echo > "$UV_CACHE_DIR/$n"; sleep 0.2; done
exec sleep 600
"""


def test_an_installation_ends_when_it_stalls_and_its_retry_keeps_the_downloads(tmp_path, monkeypatch):
    (uv := tmp_path / "uv").write_text(UV)
    uv.chmod(0o755)
    monkeypatch.setattr(environments, "find_uv", lambda env: str(uv))
    monkeypatch.setattr(installers, "STALL_SECONDS", 1)
    monkeypatch.setattr(os, "sync", lambda: None)
    cache = environments.cache_of(tmp_path / "set")
    arguments = ("engine==1", tmp_path / "set", {"PATH": os.defpath}, lambda: len(list(cache.glob("*"))))
    with pytest.raises(Refused, match="no progress"):
        trio.run(environments.install, *arguments)
    trio.run(environments.install, *arguments)
    assert not cache.exists()


def test_a_listing_may_take_longer_than_a_request(make_daemon, tmp_path):
    with closing(FakeHub()) as hub:
        hub.add("org/m", {f"{number}.json": b"{}" for number in range(4 * PAGE)})
        hub.seconds_per_page = 8
        daemon = make_daemon().start(env=hub.env(tmp_path))
        done = daemon.cli("submit", "--detach", "--weights", "hf://org/m", "--", "true")
        assert done.returncode == 0, done.stderr
