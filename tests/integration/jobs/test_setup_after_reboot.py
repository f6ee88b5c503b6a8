"""A service that keeps its directory across a reboot does not repeat its setup, which could overwrite its work."""

import re
import shlex
import sys

import pytest

from tests.integration.conftest import TWO_GPUS
from tests.integration.power import cut_power

SERVE = f"exec {shlex.quote(sys.executable)} -m http.server --bind $HOST $PORT"


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("option", "is_drained"),
    [
        ("--restart=always", False),
        pytest.param("--stateful", False, marks=pytest.mark.full),
        pytest.param("--stateful", True, marks=pytest.mark.full),
        pytest.param("--workdir=/", True, marks=pytest.mark.full),
    ],
)
def test_a_service_that_misses_the_files_of_its_setup_names_what_helps(make_daemon, tmp_path, option, is_drained):
    daemon = make_daemon(config=TWO_GPUS).start()
    staged = tmp_path / "model"
    options = ("--name", "web", "--gpus", "2", "--setup", f"echo weights > {staged}", option)
    ok(daemon, "submit", "--service", *options, "--", "sh", "-c", f"cat {staged} && {SERVE}")

    if is_drained:
        ok(daemon, "node", "drain", "n1", "--deadline", "0s", "--wait")
    cut_power(daemon)
    staged.unlink()
    daemon.start()
    if is_drained:
        ok(daemon, "node", "uncordon", "n1")

    failing = daemon.wait_replica("web", lambda each: each["state"] == "backing_off" and each["restarts"] >= 1)
    command = re.findall(r"`gpulayer (job update [^`]*)`", failing["reason"]["hint"])
    assert command == ["job update web --renew"]
    ok(daemon, *command[0].split())
    assert daemon.replica("web")["state"] == "ready"
