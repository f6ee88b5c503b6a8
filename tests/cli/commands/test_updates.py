"""Test the output of `job update`, and of `job logs` while two instances of a replica run."""

import pytest

from tests.integration.daemon import Daemon, wait_for


@pytest.mark.full
def test_a_failed_update_reports_no_replica_as_ready(daemon: Daemon) -> None:
    """Reporting the old instance as ready would look like a partial success."""
    serve = 'exec python3 -m http.server --bind "$HOST" "$PORT"'
    done = daemon.cli("submit", "--service", "--name", "web", "--", "sh", "-c", serve)
    assert done.returncode == 0, done.stderr
    done = daemon.cli("job", "update", "web", "--", "sh", "-c", "sleep 2; exit 3")
    assert done.returncode == 1, done.stderr
    assert "ready at" not in done.stderr, done.stderr
    done = daemon.cli("job", "update", "web", "--min-healthy", "2s", "--env", "A=1")
    assert done.returncode == 0, done.stderr
    daemon.cli("job", "cancel", "web", "--wait", "60s")


@pytest.mark.full
def test_the_log_says_which_revision_writes(daemon: Daemon) -> None:
    more = daemon.home / "more"
    old = f"echo old; while [ ! -e {more} ]; do sleep 0.1; done; echo more; exec sleep 300"
    daemon.cli("submit", "--service", "--no-port", "--name", "llm", "--", "sh", "-c", old)
    new = "echo loading; exec sleep 300"
    daemon.cli("job", "update", "llm", "--min-healthy", "5m", "--detach", "--", "sh", "-c", new)

    def output() -> list[str]:
        return daemon.cli("job", "logs", "llm").stdout.splitlines()

    wait_for(lambda: "loading" in output())
    more.touch()
    lines = wait_for(lambda: "more" in (lines := output()) and lines)
    assert lines[-3:] == ["loading", "--- revision 1:", "more"], lines
    daemon.cli("job", "cancel", "llm", "--wait", "60s")


@pytest.mark.full
def test_a_later_revision_is_not_shown_under_the_marker_of_an_earlier_one(daemon: Daemon) -> None:
    daemon.cli("submit", "--service", "--no-port", "--name", "web", "--", "sleep", "300")
    assert daemon.cli("job", "update", "web", "--min-healthy", "0s", "--", "sleep", "301").returncode == 0
    assert daemon.cli("job", "update", "web", "--", "sh", "-c", "echo third; exit 3").returncode == 1
    lines = daemon.cli("job", "logs", "web").stdout.splitlines()
    markers = [line for line in lines[: lines.index("third")] if line.startswith("--- revision")]
    assert markers[-1] == "--- revision 3:", lines
    daemon.cli("job", "cancel", "web", "--wait", "60s")
