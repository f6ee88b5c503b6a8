"""Daemons that are killed at awkward moments, and unusual images and directories."""

import os
import pty
import select
import subprocess

import pytest

from tests.containers.engines import SERVE, get
from tests.integration.daemon import Daemon, is_alive, read, standing_still, wait_for

pytestmark = pytest.mark.full


def test_a_batch_runs_once_if_the_daemon_is_killed_during_its_pull_and_its_start(node, publish, registry):
    reference = publish("once:1", version="once")
    with standing_still({registry.process.pid}):
        job = node.batch(["sh", "-c", "echo ran; sleep 1"], image=reference)
        node.wait_replica(job, lambda replica: replica["reason"]["code"] == "pulling")
        node.kill9()
    node.start()
    wait_for(lambda: any(call.startswith("run ") and job in call for call in node.engine.calls()))
    assert (node.restart9().wait_ended(job)["state"], node.output(job)) == ("succeeded", ["ran"])


def test_a_stop_is_completed_without_the_daemon(node, image):
    job = node.batch(
        ["sh", "-c", "trap 'echo stopping' TERM; echo up; while :; do sleep 1; done"], image=image, stop_grace_seconds=3
    )
    wait_for(lambda: node.replica(job)["pid"] and node.output(job))
    pid = node.replica(job)["pid"]
    node.cancel(job)
    wait_for(lambda: "stopping" in node.output(job))
    node.kill9()
    wait_for(lambda: not is_alive(pid) and not node.engine.containers())
    assert node.start().wait_ended(job)["state"] == "cancelled"


def test_a_digest_is_pulled_again_after_the_image_was_removed(node, publish, registry):
    digest = registry.digest(publish("pruned:1", version="pruned"))
    node.wait_ready(job := node.submit(SERVE, image=digest))
    assert node.cli("job", "hold", job).returncode == 0
    node.engine.call("rmi", digest)
    assert node.cli("job", "release", job).returncode == 0
    assert (get(node.wait_ready(job)[0]), node.job(job)["image"]["digest"]) == ("pruned", digest)


def test_an_image_without_a_command_is_a_bad_command(node, image):
    assert node.wait_ended(node.batch([], image=image))["reason"]["code"] == "bad_command"


def test_twenty_containers_start_and_stop_together(node, image):
    endpoints = node.wait_ready(node.submit(SERVE, image=image, replicas=20, spread="any"))
    assert ([get(each) for each in set(endpoints)], node.differences()) == (["1"] * 20, [])


def test_a_terminal_passes_the_engines_detach_keys_on(node, image):
    node.wait_ready(job := node.submit(SERVE, image=image))
    ours, theirs = pty.openpty()
    line = "stty raw -echo; echo up; head -c 2 | od -An -tx1"
    command = [*node.command, "job", "exec", job, "--tty", "--", "sh", "-c", line]
    env, seen = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}, bytearray()

    def shows(text):
        seen.extend(os.read(ours, 4096) if select.select([ours], [], [], 0)[0] else b"")
        return text in seen

    with subprocess.Popen(command, env=env, stdin=theirs, stdout=theirs, stderr=theirs) as client:
        try:
            wait_for(lambda: shows(b"up"), what=lambda: seen)
            os.write(ours, b"\x10\x11")
            wait_for(lambda: shows(b"10 11"), what=lambda: seen)
        finally:
            client.kill()
            os.close(ours)
            os.close(theirs)


@pytest.mark.parametrize("kind", ["podman", "docker"])
def test_the_data_directory_may_have_odd_characters_and_be_a_link(site, image, kind):
    (real := site.home / 'a b,c:"d').mkdir()
    (link := site.home / "link").symlink_to(real)
    daemon = Daemon(link, env=site.engine(kind).env)
    try:
        ended = daemon.start().wait_ended(
            daemon.batch(["sh", "-c", "echo a >$GPULAYER_SANDBOX/work/out; cat out"], image=image)
        )
        assert (ended["state"], read(f"{ended['replicas'][0]['sandbox']}/work/out")) == ("succeeded", b"a\n")
    finally:
        daemon.end()
