"""Every state that a user can see has an actionable reason (P9)."""

import os
import stat
from pathlib import Path

import pytest

from tests.fakes.nvml import FakeNvml
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import Daemon, wait_for
from tests.integration.gpus import held, ready
from tests.integration.programs import serve, sh
from tests.wording import pin


@pytest.mark.full
@pytest.mark.shared_daemon
def test_five_services_that_fail_differently_have_five_reasons(daemon: Daemon) -> None:
    jobs = {
        "bad_command": daemon.submit(["/no/such/program"], max_restarts=0),
        "exit_nonzero": daemon.submit(sh("exit 3"), max_restarts=0),
        "never_ready": daemon.submit(sh("sleep 1000"), max_restarts=0, start_timeout_seconds=0.5),
        "never_fits": daemon.submit(serve(), gpus=3),
        "signal": daemon.submit(sh("kill -9 $$"), max_restarts=0),
    }
    for code, job in jobs.items():
        status = daemon.wait_job(
            job,
            lambda status, code=code: (
                status["state"] in ("failed", "waiting") and (status["reason"] or {}).get("code") == code
            ),  # type: ignore[misc]
        )
        assert status["replicas"][0]["reason"]["code"] == code
        assert status["reason"]["text"]
        assert status["reason"]["hint"]
        shown = daemon.cli("job", "status", job).stdout
        assert "task=0" in shown
        assert status["replicas"][0]["reason"]["text"] in shown


@pytest.mark.shared_daemon
def test_a_command_that_cannot_be_executed_says_which_and_why(daemon: Daemon, tmp_path: Path) -> None:
    plain = tmp_path / "plain"
    plain.write_text("echo hello\n")
    plain.chmod(stat.S_IRUSR | stat.S_IWUSR)
    lost = tmp_path / "lost"
    lost.write_text("#!/no/such/interpreter\n")
    lost.chmod(0o755)
    for command, word in (
        (["no-such-program-anywhere"], "PATH"),
        ([str(plain)], "executable"),
        ([str(lost)], "/no/such/interpreter"),
        ([str(tmp_path)], "directory"),
    ):
        job = daemon.batch(command)
        reason = daemon.wait_ended(job)["replicas"][0]["reason"]
        assert reason["code"] == "bad_command"
        assert word in reason["text"], reason
    elsewhere = daemon.batch(["true"], workdir="/no/such/directory")
    reason = daemon.wait_ended(elsewhere)["replicas"][0]["reason"]
    assert reason["code"] == "bad_workdir"
    assert "/no/such/directory" in reason["text"]


@pytest.mark.parametrize(
    ("code", "script", "spec"),
    [
        ("exit_zero", "exit 0", {"max_restarts": 0}),
        ("timeout", "sleep 1000", {"timeout_seconds": 0.3}),
    ],
)
@pytest.mark.shared_daemon
def test_a_service_that_ended_says_how(daemon: Daemon, code: str, script: str, spec: dict[str, object]) -> None:
    status = daemon.wait_ended(daemon.submit(sh(script), port=False, **spec))
    assert status["replicas"][0]["reason"]["code"] == code


@pytest.mark.full
def test_a_replica_that_backs_off_says_what_happened_and_when_it_goes_on(daemon: Daemon) -> None:
    job = daemon.submit(sh("echo about to fail; exit 9"), port=False, name="loop")
    replica = daemon.wait_replica(job, lambda replica: replica["restarts"] >= 2 and replica["state"] == "backing_off")
    assert replica["reason"]["code"] == "exit_nonzero"
    assert "9" in replica["reason"]["text"]
    assert "restart" in replica["next"]
    assert any("about to fail" in line for line in replica["last_lines"])
    # It runs briefly between backoffs.
    shown = wait_for(lambda: "state=backing_off" in (told := daemon.cli("job", "status", "loop").stdout) and told)
    assert "about to fail" in shown
    wait_for(lambda: [job["name"] for job in daemon.call("GET", "/v1/status")["unhealthy"]] == ["loop"])


@pytest.mark.shared_daemon
def test_explain_tells_the_story_of_a_replica(daemon: Daemon) -> None:
    job = daemon.submit(serve(), name="web")
    daemon.wait_ready(job)
    os.kill(daemon.replica(job)["pid"], 9)
    daemon.wait_replica(job, lambda replica: replica["restarts"] == 1 and replica["state"] == "ready")
    explained = daemon.call("GET", "/v1/jobs/web/explain")
    story = [line["text"] for line in explained["replicas"][0]["history"]]
    assert len(story) >= 4
    assert explained["replicas"][0]["why"]

    def kinds() -> list[str]:
        return [event["kind"] for event in daemon.call("GET", "/v1/jobs/web/events")]

    wait_for(lambda: "replica.ready" in kinds(), what=kinds)
    assert kinds()[0] == "job.submitted"


@pytest.mark.full
def test_status_shows_what_waits_and_why(daemon: Daemon) -> None:
    daemon.submit(serve(), gpus=3, name="big")
    status = wait_for(lambda: (s := daemon.call("GET", "/v1/status"))["queued"] and s)
    assert status["queued"][0]["name"] == "big"
    assert status["queued"][0]["reason"]["code"] == "never_fits"
    shown = daemon.cli("status")
    assert shown.returncode == 0
    assert "big" in shown.stdout
    assert "H100" in shown.stdout


@pytest.mark.full
def test_a_gpu_that_fails_under_a_service_is_told_with_the_way_to_another_one(
    make_daemon: DaemonMaker, tmp_path: Path
) -> None:
    """A ready replica may be hung on a failed GPU. It keeps running with a warning, and the operator decides."""
    nvml = FakeNvml(tmp_path, gpus=2)
    daemon = make_daemon(env=nvml.env()).start()
    job = ready(daemon, gpus=1, name="serve", on_gpu_fault="keep")
    bad = held(daemon, job)
    nvml.ecc_errors(nvml.uuids.index(bad), 3)
    warning = daemon.wait_replica(job, lambda replica: replica["warning"])["warning"]
    assert warning["code"] == "device_unhealthy"
    pin(warning["text"], f"{nvml.uuids.index(bad)} ({bad[:12]})")
    assert daemon.job(job)["state"] == "running"
    assert warning["text"] in daemon.cli("job", "status", job).stdout

    assert "gpulayer job restart serve" in warning["hint"]
    assert daemon.cli("job", "restart", "serve").returncode == 0
    moved = daemon.wait_replica(job, lambda replica: replica["attempt"] == 2 and replica["state"] == "ready")
    assert moved["warning"] is None
    assert held(daemon, job) != bad

    second = daemon.submit(serve(), gpus=2, name="second")
    reason = daemon.wait_job(second, lambda status: status["reason"])["reason"]
    assert "0 of 2 GPUs free" in reason["text"]
    assert f"GPU {nvml.uuids.index(bad)} ({bad[:12]}) unhealthy: " in reason["text"]
    assert "gpulayer resources detect" in reason["hint"]
