"""A kernel update leaves a notebook as it was, and the user sees why it is away meanwhile."""

import sys

import pytest

from tests.hosts.lab import lab_of

pytestmark = [pytest.mark.root, pytest.mark.production_timing]

SERVE = f'exec {sys.executable} -m http.server "$PORT" 2>server.log'


def place_of(asked, name):
    replica = asked.call("GET", f"/v1/jobs/{name}")["replicas"][0]
    return replica["node"], replica["state"]


def test_a_service_with_a_file_waits_for_its_host_and_one_without_moves(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        second.call("POST", "/v1/nodes/n2/cordon", {})
        for name in ("notebook", "web"):
            first.call("POST", "/v1/jobs", {"kind": "service", "name": name, "command": ["sh", "-c", SERVE]})
            first.wait_ready(name)
        second.call("POST", "/v1/nodes/n2/uncordon", {})
        assert first.cli("job", "exec", "notebook", "--", "sh", "-c", "echo thesis > draft").returncode == 0

        first.shut_down()
        lab.wait_for(lambda: place_of(second, "web") == ("n2", "ready"))
        assert place_of(second, "notebook") == ("n1", "unready")
        for view in (("node", "list"), ("job", "status", "notebook"), ("status",)):
            text = " ".join(second.cli(*view).stdout.split())
            assert "shut down at" in text
            assert not [word for word in ("restarting", "keep running", "silent") if word in text], text

        first.boot()
        lab.wait_for(lambda: place_of(second, "notebook") == ("n1", "ready"))
        assert second.cli("job", "exec", "notebook", "--", "cat", "draft").stdout == "thesis\n"


@pytest.mark.full
def test_a_movable_service_does_not_wait_for_the_end_of_a_long_shutdown(tmp_path):
    with lab_of(tmp_path, 2) as lab:
        first, second = lab.start().nodes
        first.call("POST", "/v1/nodes/n1/cordon", {})
        save = f"trap '' TERM; touch {tmp_path}/saving; while [ -e {tmp_path}/saving ]; do sleep 0.1; done"
        first.batch(["sh", "-c", save], stop_grace_seconds=600)
        for name in ("notebook", "model"):
            spec = {"kind": "service", "name": name, "command": ["sh", "-c", f"touch file; {SERVE}"]}
            first.call("POST", "/v1/jobs", spec | {"movable": name == "model"})
            first.wait_ready(name)
        first.call("POST", "/v1/nodes/n1/uncordon", {})

        second.process.terminate()
        lab.wait_for(lambda: place_of(first, "model") == ("n1", "ready"))
        assert second.process.poll() is None
        assert place_of(first, "notebook") == ("n2", "unready")
        (tmp_path / "saving").unlink()
        assert second.wait_until_ended() == 0
