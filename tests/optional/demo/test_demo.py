"""Test that the demo shows a restart and cleans up, also after Ctrl-C, and that --keep lasts until --stop."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from gpulayer.optional.demo.cluster import _MARK, kill_processes
from tests.integration.daemon import get, living, opens_below, read, wait_for
from tests.ui.conftest import browser, page  # noqa: F401
from tests.ui.steps import follow, last_answer, region, say

DEMO_SECONDS_MAX = 180.0
"""The demo takes 20 s on an idle machine."""


def start(tmp_path: Path, *options: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "gpulayer", "demo", *options],
        env=dict(os.environ) | {"TMPDIR": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )


def demo_processes(tmp_path: Path) -> list[int]:
    mark = str(tmp_path).encode()
    others = [pid for pid in living() if pid != os.getpid()]
    return [pid for pid in others if mark in read(f"/proc/{pid}/cmdline") or opens_below(pid, f"{tmp_path}/")]


def test_the_demo_shows_a_restart_and_leaves_nothing(tmp_path: Path) -> None:
    process = start(tmp_path)
    stdout, stderr = process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode == 0, stdout + stderr
    ports = re.findall(r"replica 0 is ready (?:again )?at 127\.0\.0\.1:(\d+)", stdout)
    assert len(ports) == 2, stdout
    assert ports[0] != ports[1]
    assert "restarts=1" in stdout
    assert "coder.0 yielded to chat, which has requests waiting" in stdout
    assert "audit: 0 differences" in stdout
    answered, failed = map(int, re.findall(r"requests: (\d+) \w+, (\d+) failed", stdout)[0])
    assert answered > 20
    # Only the request that the killed replica was serving.
    assert failed <= 1
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_ctrl_c_in_the_demo_leaves_nothing_either(tmp_path: Path) -> None:
    process = start(tmp_path)
    assert process.stdout is not None
    for line in process.stdout:
        if "is ready at" in line:
            break
    os.killpg(process.pid, signal.SIGINT)
    process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode == 130
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_a_demo_that_fails_keeps_the_logs_of_its_daemons_and_nothing_else(tmp_path: Path) -> None:
    process = start(tmp_path)
    assert process.stdout is not None
    for line in process.stdout:
        if "n1, n2, n3" in line:
            break
    for pid in demo_processes(tmp_path):
        if b" up " in read(f"/proc/{pid}/cmdline").replace(b"\0", b" "):
            os.kill(pid, signal.SIGKILL)
    stdout, stderr = process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode not in (0, 1), stderr
    (directory,) = tmp_path.iterdir()
    assert str(directory) in stdout
    assert sorted(entry.name for entry in directory.iterdir()) == ["n1.log", "n2.log", "n3.log"]
    assert not demo_processes(tmp_path)


def finish(tmp_path: Path, *options: str, code: int = 0) -> str:
    process = start(tmp_path, *options)
    output = "".join(process.communicate(timeout=DEMO_SECONDS_MAX))
    assert process.returncode == code, output
    return output


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[str]:
    """The output of `demo --keep`, whose cluster is running."""
    try:
        yield finish(tmp_path, "--keep")
    finally:
        finish(tmp_path, "--stop")


def background_pid(output: str) -> int:
    return int(re.findall(r"pid (\d+)", output)[0])


@pytest.mark.full
def test_a_kept_demo_has_jobs_and_a_page_until_it_is_stopped(tmp_path: Path, kept: str) -> None:
    data_dir = re.findall(r"gpulayer ui --data-dir (\S+)", kept)[0]
    client = gl.connect(data_dir=data_dir)

    def states() -> dict[str, str]:
        return {job["name"]: job["state"] for job in client.jobs("all") if job["name"] != "chat"}

    wanted = {"train": "running", "sweep": "running", "pretrain": "waiting", "convert": "failed", "stand-in": "running"}
    wait_for(lambda: states() == wanted, what=states)
    assert len(client.job("chat").history()) == 2
    wait_for(lambda: client.job("chat").series()["requests_per_second"][-1])
    link = urlsplit(re.findall(r"http://\S+#login=\S+", kept)[0])
    assert "<html" in get(link.netloc, link.path)
    assert "gpulayer demo --stop" in finish(tmp_path, "--keep", code=5)

    bystander = subprocess.Popen(["sleep", "300"], cwd=data_dir, env=dict(os.environ) | {"GPULAYER_DATA_DIR": data_dir})
    try:
        finish(tmp_path, "--stop")
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_a_first_visitor_finds_a_model_a_key_and_a_team(kept: str, page) -> None:  # noqa: F811
    page.goto(re.findall(r"http://\S+#login=\S+", kept)[0])
    follow(page, "Models")
    expect(region(page, "Served models")).to_contain_text("stand-in")
    follow(page, "Keys")
    expect(region(page, "Keys")).to_contain_text("sample key")
    follow(page, "Playground")
    say(page, "Who are you?")
    expect(last_answer(page)).to_contain_text("a script with one fixed answer")
    follow(page, "Nodes")
    expect(region(page, "Teams").get_by_role("row", name="vision")).to_contain_text("n3")


@pytest.mark.full
def test_sigterm_ends_a_kept_demo(tmp_path: Path, kept: str) -> None:
    os.kill(background_pid(kept), signal.SIGTERM)
    wait_for(lambda: not list(tmp_path.iterdir()) and not demo_processes(tmp_path))


@pytest.mark.full
def test_stop_cleans_up_after_a_killed_background_process(tmp_path: Path, kept: str) -> None:
    os.kill(background_pid(kept), signal.SIGKILL)
    finish(tmp_path, "--stop")
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_ctrl_c_while_a_kept_demo_starts_leaves_nothing(tmp_path: Path) -> None:
    process = start(tmp_path, "--keep")
    assert process.stdout is not None
    assert "n1 is running" in process.stdout.readline()
    os.killpg(process.pid, signal.SIGINT)
    stderr = process.communicate(timeout=DEMO_SECONDS_MAX)[1]
    assert process.returncode == 130, stderr
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


def test_a_kept_demo_does_not_follow_a_link_in_place_of_its_directory(tmp_path: Path) -> None:
    (other := tmp_path / "other").mkdir(mode=0o700)
    (other / "file").touch()
    (tmp_path / f"gpulayer-kept-demo-{os.getuid()}").symlink_to(other)
    assert "not a private directory" in finish(tmp_path, "--stop", code=5)
    assert (other / "file").exists()


def test_the_demo_neither_awaits_nor_kills_the_pause_process_of_podman(tmp_path):
    if shutil.which("catatonit") is None:
        pytest.skip("catatonit is not installed")
    with subprocess.Popen(["catatonit", "-P"], env=os.environ | {_MARK: str(tmp_path)}) as pause:
        try:
            kill_processes(tmp_path)
            assert pause.poll() is None
        finally:
            pause.kill()
