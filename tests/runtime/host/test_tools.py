"""The single executable offers its uv to jobs."""

import subprocess
import sys

from gpulayer.runtime.host.tools import with_tools
from gpulayer.shim.account import TOOLS


def test_jobs_find_the_uv_of_the_running_release_after_the_hosts_own(tmp_path, monkeypatch):
    assert with_tools({}, tmp_path, "/host") == {}
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    for release in ("old", "new", "new"):
        (tmp_path / release).mkdir(exist_ok=True)
        (tmp_path / release / "uv").write_text(f"#!/bin/sh\necho {release}")
        monkeypatch.setattr(sys, "executable", f"{tmp_path}/{release}/python")
        env = with_tools({}, tmp_path, "/host")
        assert env == {"PATH": f"/host:{tmp_path / TOOLS}"}
        assert subprocess.check_output(["uv"], env=env, text=True) == f"{release}\n"
        assert [path.name for path in (tmp_path / TOOLS).iterdir()] == ["uv"]
    assert (tmp_path / "old/uv").read_text().endswith("old")
    # Jobs of every account run it.
    assert (tmp_path / TOOLS / "uv").stat().st_mode & 0o777 == 0o755
