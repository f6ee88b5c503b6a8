"""`up`, `status` and `doctor` tell a person on a healthy host only what that person can use."""

import subprocess
import sys
from contextlib import closing

import pytest

from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.terminals import Screen

BROKEN_PODMAN = """#!/bin/sh
echo "time=\\"$(date +%N)\\" level=warning msg=unshared" >&2
echo "Error: newuidmap is missing" >&2
exit 125
"""


def up_in_terminal(daemon, *options):
    command = [*GPULAYER, "up", "--api-port", "0", "--peer-port", "0", "--name", "n1", "--config", daemon.config_path]
    return closing(Screen([*command, "--data-dir", daemon.data_dir, *options], daemon.env))


def test_up_in_a_terminal_shows_the_next_step_and_warnings_but_no_other_record(make_daemon):
    daemon = make_daemon()
    daemon.data_dir.mkdir()
    daemon.data_dir.chmod(0o755)
    with up_in_terminal(daemon) as screen:
        screen.expect("level=warning event=data_dir.changed")
        wait_for(daemon.is_ready)
        daemon.wait_replica(daemon.batch(["sleep", "600"]), lambda replica: replica["pid"])
        screen.type("\x03")
        assert screen.exit_code() == 0
    assert b"level=info" not in screen.shown
    for text in (f"export GPULAYER_DATA_DIR={daemon.data_dir}", "gpulayer run ", "gpulayer serve ", "1 replica"):
        assert text in screen.shown.decode()


@pytest.mark.full
@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_chosen_format_shows_the_whole_log_in_a_terminal(make_daemon, log_format):
    with up_in_terminal(make_daemon(), "--log-format", log_format) as screen:
        screen.expect("daemon.ready")


def test_debug_logs_show_requests_and_runs_but_no_secret(make_daemon):
    daemon = make_daemon()
    daemon.start("--log-level", "debug")
    client = daemon.client()
    client.set_secret("HF_TOKEN", "hf_hush")
    token = client.create_token("read")["token"]
    assert daemon.request("GET", f"/v1/jobs/{token}")[0] in (400, 404)
    assert daemon.cli("submit", "--secret", "HF_TOKEN", "--env", "PASSWORD=hush", "--", "true").returncode == 0
    log = daemon.log_path.read_text()
    assert "route=/v1/jobs/{job} status=40" in log
    assert "level=debug event=run.started" in log
    assert "hush" not in log
    assert token not in log


def without_cgroups(make_daemon, uid, engine="auto"):
    """Start a daemon that has this `uid` in a user namespace, no cgroups, and a podman that does not work."""
    script = f'mount -t tmpfs -o ro none /sys/fs/cgroup && exec unshare --map-user={uid} "$@"'
    prefix = ["unshare", "-rm", "sh", "-c", script, "sh"]
    if subprocess.run([*prefix, sys.executable, "-V"], capture_output=True, timeout=60).returncode:
        pytest.skip("needs user namespaces")
    daemon = make_daemon(command=[*prefix, *GPULAYER])
    for name in ("podman", "docker"):  # the host's own are left alone
        (daemon.home / name).write_text(BROKEN_PODMAN)
        (daemon.home / name).chmod(0o755)
    daemon.env |= {"PATH": f"{daemon.home}:/usr/bin:/bin", "GPULAYER_CONTAINER_ENGINE": engine}
    daemon.start()
    wait_for(lambda: "engine.unusable" in daemon.log_tail())
    return daemon


def warned_checks(daemon):
    findings = daemon.cli_json("doctor", "--config", str(daemon.config_path))["findings"]
    # The test's directory may be in memory, and its limits low.
    return {each["check"] for each in findings if each["status"] == "warning"} - {"disk", "limits"}


def test_an_ordinary_account_gets_no_warning_about_what_it_does_not_use(make_daemon):
    daemon = without_cgroups(make_daemon, uid=65534)
    assert daemon.call("GET", "/v1/status")["warnings"] == []
    assert warned_checks(daemon) == set()
    assert " level=warning event=" not in daemon.log_tail()
    # A time in this text would change the node's record at every poll.
    assert "time=" not in daemon.call("GET", "/v1/nodes")[0]["containers"]["error"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("uid", "engine", "checks"), [(0, "auto", {"cluster", "cgroups", "engine"}), (65534, "podman", {"engine"})]
)
def test_root_and_an_account_that_has_chosen_an_engine_are_warned(make_daemon, uid, engine, checks):
    daemon = without_cgroups(make_daemon, uid, engine)
    assert warned_checks(daemon) == checks
    assert "level=warning event=engine.unusable" in daemon.log_tail()
