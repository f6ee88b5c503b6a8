"""Release 0.9.0 ran the jobs of the role submit as root. Its services stay up, but only an admin can change them."""

import json

import pytest

import gpulayer as gl
from tests.compat.release import upgrade
from tests.gateway.harness import request
from tests.integration.daemon import Daemon, wait_for
from tests.integration.traffic import SERVER, gateway_port

pytestmark = [pytest.mark.parametrize("version", ["0.9.0"]), pytest.mark.root, pytest.mark.full]

AT_ZERO = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}


def test_earlier_services_restart_and_wake_but_their_owner_starts_nothing_new_as_root(release, tmp_path):
    daemon = Daemon(tmp_path)
    try:
        release.start(daemon)
        token = daemon.call("POST", "/v1/tokens", {"role": "submit", "user": "sam"})["token"]
        sam = gl.connect(daemon.url, token=token)
        sam.submit(gl.service(SERVER, name="web"))
        sam.submit(gl.service(SERVER, name="sleeper", expose=True, public=True, **AT_ZERO))
        env = {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token}
        assert daemon.cli("submit", "--name=nightly", "--cron=@yearly", "--", "id", env=env).returncode == 0
        daemon.wait_ready("web")
        daemon.wait_job("sleeper", lambda status: status["state"] == "idle" and not status["replicas"])
        pid = daemon.replica("web")["pid"]

        upgrade(daemon)
        env["GPULAYER_URL"] = daemon.url
        wait_for(lambda: "run_as" in daemon.cli("submit", "--dry-run", "--", "id", env=env).stderr)
        for command in ("job update web --env A=1", "job exec web -- id"):
            assert "only an admin" in daemon.cli(*command.split(), env=env).stderr
        assert daemon.replica("web")["pid"] == pid

        assert daemon.cli("schedule", "run", "nightly", env=env).returncode == 0
        daemon.wait_job("nightly", lambda status: "would run it as root" in json.dumps(status))

        assert request(gateway_port(daemon), "GET", "/s/sleeper/", headers={}).status == 200
        daemon.call("POST", "/v1/jobs/web/restart", {})
        daemon.wait_replica("web", lambda replica: replica["state"] == "ready" and replica["pid"] != pid)
    finally:
        daemon.end()
