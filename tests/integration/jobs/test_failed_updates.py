"""An update whose command never gets ready costs the working revision neither its privacy nor its port."""

import re
import shlex
import sys

import pytest

from tests.integration.daemon import wait_for
from tests.integration.probing import is_open, status_of
from tests.own_ports import free_port

pytestmark = pytest.mark.shared_daemon

SERVE = f"exec {shlex.quote(sys.executable)} -m http.server --bind $HOST $PORT"


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr


def test_the_working_revision_keeps_its_access_and_the_wait_names_job_hold(daemon):
    old, new = free_port(), free_port()
    ok(daemon, "submit", "--service", "--name", "app", "--expose", "--expose-port", str(old), "--", "sh", "-c", SERVE)
    job = daemon.client().job("app")
    url = job.url_document()["url"]
    ok(daemon, "job", "update", "app", "--public", "--expose-port", str(new), "--detach", "--", "sleep", "infinity")
    waiting = daemon.wait_job("app", lambda each: each["reason"] and "job hold" in each["reason"]["hint"])
    assert (status_of(url), is_open(old), is_open(new)) == (401, True, False)

    rollback, hold = re.findall("`gpulayer (.*?)`", waiting["reason"]["hint"])[-2:]
    ok(daemon, *shlex.split(rollback))
    ok(daemon, *shlex.split(hold))
    assert (job.spec()["expose_port"], job.spec()["public"]) == (old, False)

    ok(daemon, "job", "release", "app")
    ok(daemon, "job", "update", "app", "--public", "--env", "A=1", "--min-healthy", "0s")
    wait_for(lambda: status_of(url) == 200, what="the service is public")


def test_a_job_file_is_told_the_key_for_retries_that_a_service_takes(daemon, tmp_path):
    file = tmp_path / "web.toml"
    text = 'service = true\ncommand = ["true"]\n{} = 3\n'
    file.write_text(text.format("retry.max_attempts"))
    key = re.search(r"did you mean (\S+)\?", daemon.cli("submit", "--file", str(file)).stderr)[1]
    file.write_text(text.format(key))
    ok(daemon, "submit", "--file", str(file), "--dry-run")


def test_a_stateful_service_that_is_down_in_an_update_is_a_problem_whose_hint_works(daemon):
    ok(daemon, "submit", "--service", "--stateful", "--name", "db", "--", "sh", "-c", SERVE)
    ok(daemon, "node", "drain", "n1", "--deadline", "0s", "--wait")
    ok(daemon, "job", "update", "db", "--env", "A=1", "--detach")

    def problems():
        return [each for each in daemon.client().status()["problems"] if each["job"] == "db"]

    (problem,) = wait_for(problems)
    ok(daemon, *shlex.split(problem["hint"].split("`")[1])[1:])
    daemon.wait_job("db", lambda each: each["state"] == "running")
    assert problems() == []


def test_a_service_that_once_had_a_url_can_give_up_its_port(daemon):
    ok(daemon, "submit", "--service", "--name", "worker", "--expose", "--", "sh", "-c", SERVE)
    ok(daemon, "job", "update", "worker", "--unset", "expose")
    ok(daemon, "job", "update", "worker", "--no-port", "--min-healthy", "0s", "--", "sleep", "infinity")
    assert daemon.client().job("worker").spec()["port"] is False
