"""One list of problems, as status, doctor, the overview and a destination show it."""

import json
import re
import sys
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.runtime.storage.backup_mark import has_backup
from tests.fakes.webhook import Receiver
from tests.integration.commands import run
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts


def codes(node):
    return [problem["code"] for problem in node.client().status()["problems"]]


def findings(node, subject):
    found = json.loads(node.cli("doctor", "--json").stdout)["findings"]
    return [finding["status"] for finding in found if finding["text"].startswith(subject)]


@pytest.fixture
def restore(tmp_path, make_daemon):
    """Back up a host that has a bundled service, lose its disk, and restore it on a new one."""

    def restore(*options):
        (tmp_path / "site").mkdir()
        (tmp_path / "site" / "serve.sh").write_text("exec sleep 300")
        old, file = Hosts(tmp_path / "old", 1), str(tmp_path / "backup")
        try:
            node = old.start()[1]
            node.client().submit(gl.service(["sh", "serve.sh"], name="site", port=False, bundle=tmp_path / "site"))
            assert codes(node) == []
            run(node, "cluster", "backup", file, *options)
            assert has_backup(node.data_dir) == ("--whole" in options)
        finally:
            old.end()
        new = make_daemon(name=node.name)
        run(new, "cluster", "restore", file, "--name", new.name)
        return new.start()

    return restore


@pytest.fixture
def restored(restore):
    """A host whose service has lost its bundle."""
    new = restore()
    wait_for(lambda: codes(new) == ["bundle_unavailable"], what=lambda: new.job("site"))
    return new


def test_a_dead_service_is_named_everywhere_until_it_is_repaired(restored, tmp_path):
    assert "problem: site has no ready replica" in restored.cli("status").stdout
    assert findings(restored, "site") == ["error"]
    assert [problem["job"] for problem in restored.client().overview()["problems"]] == ["site"]
    run(restored, "job", "update", "site", "--min-healthy", "0s", "--bundle", str(tmp_path / "site"))
    wait_for(lambda: not codes(restored))


def test_the_backup_that_the_manual_advises_starts_a_bundled_job_on_a_new_disk(restore):
    manual = "".join(page.read_text() for page in (Path(__file__).parents[3] / "docs" / "operate").glob("*.md"))
    (options,) = set(re.findall(r"^(?:sudo )?gpulayer cluster backup \S+(.*)", manual, re.MULTILINE))
    node = restore(*options.split())
    node.wait_job("site", lambda job: job["state"] == "running")
    assert codes(node) == []


@pytest.mark.full
def test_a_crashing_program_is_a_warning_and_an_ended_job_is_nothing(make_daemon):
    node = make_daemon().start()
    node.wait_ended(node.batch(["false"], name="typo"))
    looping = node.submit(["false"], name="loops")
    wait_for(lambda: codes(node) == ["crash_loop"])
    assert findings(node, "loops") == ["warning"]
    node.cancel(looping)
    wait_for(lambda: not codes(node))


@pytest.mark.full
def test_a_lasting_standstill_is_notified_once_with_its_recovery(restored, tmp_path):
    with closing(Receiver()) as receiver:
        restored.client().set_secret("KEY", "key")
        restored.client().set_destination("ops", webhook=receiver.url, signing_secret="KEY")
        wait_for(receiver.events, seconds=120)
        run(restored, "job", "update", "site", "--min-healthy", "0s", "--bundle", str(tmp_path / "site"))
        wait_for(lambda: receiver.events("job.recovered"))
        assert [event["kind"] for event in receiver.events()] == ["job.stalled", "job.recovered"]


def test_a_service_that_has_stopped_answering_is_listed_with_its_users(daemon, tmp_path):
    healthy = tmp_path / "healthy"
    healthy.touch()
    check = ("--check-command", f"test -e {healthy}", "--check-interval", "1s", "--restart-after", "4")
    server = ("sh", "-c", f"exec {sys.executable} -m http.server --bind $HOST $PORT")
    run(daemon, "submit", "--service", "--name", "db", *check, "--", *server)
    run(daemon, "submit", "--service", "--name", "app", "--no-port", "--uses", "db", "--", "sleep", "300")
    daemon.wait_ready("db")
    assert codes(daemon) == []

    healthy.unlink()
    daemon.wait_replica("db", lambda each: each["restarts"] and each["state"] == "starting")
    (problem,) = daemon.client().status()["problems"]
    assert re.fullmatch("db has no ready replica: .*; it is used by app", problem["text"])
    assert daemon.job("db")["state"] == "degraded"
    run(daemon, "job", "scale", "db", "0")
    assert codes(daemon) == []
