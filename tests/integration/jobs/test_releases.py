"""A bad release never stays, and a canary waits for a decision: with a real daemon, real processes and the CLI."""

import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from tests.integration.daemon import wait_for

SERVER = """
import http.server, os, sys, threading
name, status, lasts = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path.endswith("crash"):
            os._exit(1)
        self.send_response(status); self.send_header("Content-Length", len(name)); self.end_headers()
        self.wfile.write(name.encode())
threading.Timer(lasts, os._exit, [1]).start()
http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""
QUICKLY = ("--min-healthy", "0s")
OPEN = ("--expose", "--public", "--drain-timeout", "0s")


def server(name, status=200, lasts=9999):
    return [sys.executable, "-S", "-c", SERVER, name, str(status), str(lasts)]


def ok(daemon, *arguments):
    done = daemon.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def answer(url):
    try:
        with urlopen(url, timeout=30) as response:
            return response.read().decode()
    except HTTPError as error:
        with error:
            return error.code


@pytest.mark.shared_daemon
def test_a_release_that_crashes_twice_after_its_update_is_rolled_back_and_stays_so(daemon):
    ok(daemon, "submit", "--service", "--name", "late", "--gpus", "2", *OPEN, "--", *server("good"))
    job = daemon.client().job("late")
    printed = ok(daemon, "job", "update", "late", *QUICKLY, "--", *server("bad"))
    assert printed.startswith(f"{job.id}\n")
    assert "late will be down until its new revision is ready, because there is no room" in printed
    assert "its last start took" in printed
    assert "a second crash restores revision 1" in printed

    answer(job.url() + "crash")
    wait_for(lambda: "another crash restores revision 1" in ok(daemon, "job", "status", "late"))
    answer(job.url() + "crash")
    status = daemon.wait_job("late", lambda each: each["revision"] == 3 and each["state"] == "running")
    assert (answer(job.url()), status["rolled_back"]["restored"], status["probation"]) == ("good", 1, None)
    assert "restores revision 1" in ok(daemon, "job", "history", "late")
    assert "has already been rolled back" in daemon.cli("job", "rollback", "late").stderr


def test_an_update_that_its_host_cannot_start_is_rolled_back(daemon):
    ok(daemon, "submit", "--service", "--name", "web", "--", *server("old"))
    daemon.wait_ready("web")
    pid = daemon.replica("web")["pid"]
    daemon.kill9()
    config = daemon.config_path.read_text()
    daemon.config_path.write_text(config.replace("[supervision]\n", '[supervision]\nrun_as = "gone-account"\n'))
    daemon.start().wait_ready("web")
    failed = daemon.cli("job", "update", "web", "--wait", "40s", "--", *server("new"))
    assert "cannot switch to run_as" in daemon.job("web")["rolled_back"]["reason"]["text"]
    assert (failed.returncode, daemon.replica("web")["pid"]) == (1, pid)


def test_a_stale_lock_file_after_a_drain_does_not_roll_a_good_release_back(daemon):
    locking = ("sh", "-c", 'mkdir lock && exec "$@"', "sh")
    ok(daemon, "submit", "--service", "--name", "web", "--", *locking, *server("old"))
    ok(daemon, "job", "update", "web", *QUICKLY, "--", *locking, *server("new"))
    ok(daemon, "node", "drain", daemon.name, "--deadline", "0s", "--wait")
    ok(daemon, "node", "uncordon", daemon.name)
    daemon.wait_job("web", lambda status: status["revision"] > 2 or status["replicas"][0]["restarts"] >= 3)
    assert daemon.job("web")["revision"] == 2
    assert "`gpulayer job stop web.0` tries a new one" in ok(daemon, "job", "status", "web")


@pytest.mark.shared_daemon
def test_a_canary_is_compared_with_the_others_and_promoted_by_the_printed_command(daemon, tmp_path):
    hold = tmp_path / "hold"
    old = ["sh", "-c", f'while [ -e {hold} ]; do sleep 0.1; done; exec "$@"', "sh", *server("old")]
    ok(daemon, "submit", "--service", "--name", "api", "--spread", "any", *OPEN, "--", *old)
    job = daemon.client().job("api")
    update = ("job", "update", "api", "--canary", "1", *QUICKLY, "--", *server("new", status=500))
    ok(daemon, *shlex.split(daemon.cli(*update).stderr.partition("first run gpulayer ")[2]))
    printed = ok(daemon, *update)
    url = printed.partition("canary url: ")[2].split()[0]
    assert [answer(url), answer(url), answer(job.url(1))] == [500, 500, "old"]

    wait_for(lambda: "canary: replica 0: 2 requests, 2 errors (100.0%)" in ok(daemon, "job", "status", "api"))
    wait_for(lambda: daemon.cli_json("job", "status", "api")["canary"]["others"]["requests"] == 1)
    assert [each["code"] for each in daemon.client().status()["problems"]] == ["canary"]
    for refused in ({"replicas": 3}, {"canary": 2, "renew": True}):
        with pytest.raises(Exception, match="replicas"):
            job.update(**refused)
    assert "paused with a canary" in ok(daemon, "job", "update", "api", "--priority", "7", *QUICKLY)

    ok(daemon, *shlex.split(printed.partition("continue with gpulayer ")[2].partition(",")[0]))
    assert answer(job.url(1)) == 500
    assert "has no canary" in daemon.cli("job", "promote", "api").stderr
    assert "restarts no replica" in daemon.cli("job", "update", "api", "--canary", "1", "--priority", "8").stderr
    hold.touch()  # so that the rollback lasts
    assert "rolling api back to revision 1, as revision 4" in ok(daemon, "job", "rollback", "api", "--detach")
    assert "being rolled back to revision 1" in daemon.cli("job", "rollback", "api").stderr


@pytest.mark.shared_daemon
def test_a_restart_of_the_service_does_not_promote_its_canary(daemon, tmp_path):
    def release(name):
        (tmp_path / "name").write_text(name)
        return "--bundle", str(tmp_path), "--", "sh", "-c", f'exec {shlex.join(server("")[:4])} "$(cat name)" 200 9999'

    ok(daemon, "submit", "--service", "--name", "pair", "--replicas", "2", "--spread", "any", *OPEN, *release("old"))
    job = daemon.client().job("pair")
    wait_for(lambda: job.status()["ready"] == 2)
    ok(daemon, "job", "update", "pair", "--canary", "1", *QUICKLY, *release("new"))
    ok(daemon, "job", "scale", "pair", "0")
    ok(daemon, "job", "scale", "pair", "2", "--detach")
    wait_for(lambda: job.status()["ready"] == 2)
    assert [answer(job.url(index)) for index in (0, 1)] == ["new", "old"]
    assert "keeps its number of replicas" in daemon.cli("job", "stop", "--shrink", "pair.1").stderr


@pytest.mark.shared_daemon
def test_a_failed_update_that_removes_the_url_leaves_the_key_and_the_closed_port(daemon):
    ok(daemon, "submit", "--service", "--name", "keyed", "--expose", "--", *server("old"))
    url = daemon.client().job("keyed").url()
    failed = daemon.cli("job", "update", "keyed", "--unset", "expose", "--", "sh", "-c", "exit 1")
    assert daemon.call("GET", "/v1/jobs/keyed/spec")["expose"]
    assert (answer(url), daemon.replica("keyed")["closed"]) == (401, True)
    assert "keyed keeps its access until the update has succeeded, which opens its own port" in failed.stderr


@pytest.mark.shared_daemon
def test_a_rerun_does_not_promote_a_canary(daemon):
    job = daemon.client().job(daemon.submit(["sleep", "300"], name="tried", port=False, replicas=2, spread="any"))
    wait_for(lambda: job.status()["ready"] == 2)
    ok(daemon, "job", "update", "tried", "--canary", "1", *QUICKLY, "--", "sleep", "301")
    ok(daemon, "job", "cancel", "tried", "--wait", "1m")
    assert "the options of revision 1" in ok(daemon, "job", "rerun", "tried", "--detach")
    assert daemon.call("GET", "/v1/jobs/tried/spec")["command"] == ["sleep", "300"]


@pytest.mark.shared_daemon
def test_several_names_update_each_job_and_a_command_needs_its_dashes(daemon):
    for name in ("one", "two"):
        daemon.submit(["sleep", "300"], name=name, port=False)
    assert "gpulayer job update one -- sleep 5" in daemon.cli("job", "update", "one", "sleep", "5").stderr
    assert daemon.cli("job", "update", "one", "two", "tree", "--renew").returncode != 0
    assert daemon.job("one")["revision"] == 1

    found = daemon.cli_json("job", "update", "one", "two", "--renew", "--detach")
    assert [(each["revision"], each["command"]) for each in found] == [(2, ["sleep", "300"])] * 2
    # The default wait of a worker without a port or a check reaches the leader.
    daemon.wait_job("one", lambda each: "must stay ready for 60s" in each["reason"]["text"])


@pytest.mark.shared_daemon
def test_a_dry_run_of_apply_announces_an_outage_and_its_file_sets_the_wait(daemon, tmp_path):
    file = tmp_path / "app.toml"
    table = '[services.{}]\ncommand = ["sleep", "{}"]\nport = false\nmin-healthy = "90s"\n{}\n'
    services = {"db": "stateful = true", "roomy": "", "tight": "gpus = 2"}
    for seconds, options in ((300, ("--wait", "30s")), (301, ("--dry-run",))):
        file.write_text("".join(table.format(name, seconds, more) for name, more in services.items()))
        printed = daemon.cli("apply", str(file), *options).stderr
    assert [line.split()[1] for line in printed.splitlines() if "will be down" in line] == ["db", "tight"]
    ok(daemon, "apply", str(file))
    assert daemon.job("roomy")["rollout"]["min_healthy_seconds"] == 90


def patient(daemon, *arguments):
    """Run a command that takes longer than `Daemon.cli` allows."""
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    return subprocess.run([*daemon.command, *arguments], env=env, capture_output=True, text=True, timeout=2000)


@pytest.mark.full
def test_the_old_revision_serves_again_in_all_eight_cases(make_daemon):
    """All have default options, except that the 30 minutes of a start are left to tests/sim/test_releases.py."""
    releases = {
        "at-once": ["--", "false"],
        "after-8": ["--", *server("bad", lasts=8)],
        "after-120": ["--", *server("bad", lasts=120)],
        "never": ["--start-timeout", "20s", "--", "sleep", "infinity"],
    }
    cases = [(f"{name}-{gpus}", gpus, release) for name, release in releases.items() for gpus in (1, 2)]
    # Each service has a GPU model of its own, with or without a spare one.
    table = '[[accelerators]]\nkind = "cuda"\nmodel = "{}"\nmemory = "8GiB"\ncount = {}\n'
    daemon = make_daemon(config="".join(table.format(name, gpus) for name, gpus, _ in cases)).start()

    def update(case):
        name, _, release = case
        done = patient(daemon, "job", "update", name, *release)
        job = daemon.client().job(name)
        next(each for each in job.watch(300) if each["revision"] == 3 and each["state"] == "running")
        return done.returncode, "will be down" in done.stderr, answer(job.url())

    for name, _, _ in cases:
        ok(
            daemon,
            "submit",
            "--service",
            "--name",
            name,
            "--gpus",
            "1",
            "--gpu-model",
            name,
            *OPEN,
            "--",
            *server("good"),
        )
    with ThreadPoolExecutor(len(cases)) as pool:
        found = list(pool.map(update, cases))
    assert found == [(0 if "120" in name else 1, gpus == 1, "good") for name, gpus, _ in cases]


@pytest.mark.full
def test_a_worker_that_crashes_after_8_seconds_never_replaces_the_good_one(daemon):
    ok(daemon, "submit", "--service", "--no-port", "--name", "worker", "--", "sleep", "300")
    pid = daemon.replica("worker")["pid"]
    assert daemon.cli("job", "update", "worker", "--", "sh", "-c", "sleep 8; exit 1").returncode == 1
    assert daemon.replica("worker")["pid"] == pid


@pytest.mark.full
def test_a_good_release_with_a_port_takes_at_most_6_seconds_longer_than_with_the_waits_of_0_9(daemon):
    options = ("--name", "web", "--replicas", "2", "--spread", "any", *OPEN)
    ok(daemon, "submit", "--service", *options, "--", *server("first"))
    seconds = []
    for name, pace in (("second", ("--min-healthy", "5s")), ("third", ())):
        began = time.monotonic()
        ok(daemon, "job", "update", "web", *pace, "--", *server(name))
        seconds.append(time.monotonic() - began)
    print(f"with the waits of 0.9.0: {seconds[0]:.1f} s; with today's: {seconds[1]:.1f} s")
    assert seconds[1] - seconds[0] <= 6


@pytest.mark.full
def test_a_good_release_outlasts_the_outage_of_a_service_that_it_uses(daemon):
    client = """
import os, socket, time
while True:
    with socket.create_connection((os.environ["DB_HOST"], os.environ["DB_PORT"]), timeout=1) as db:
        db.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        assert db.recv(1)
    time.sleep(0.2)
"""
    ok(daemon, "submit", "--service", "--name", "db", "--private", "--", *server("db"))
    ok(daemon, "submit", "--service", "--no-port", "--name", "app", "--uses", "db", "--", sys.executable, "-c", client)
    ok(daemon, "job", "scale", "db", "0")
    ok(daemon, "job", "update", "app", "--env", "A=1", "--min-healthy", "15s", "--detach")
    daemon.wait_replica("app", lambda each: each["revision"] == 2 and each["restarts"] >= 4)
    ok(daemon, "job", "scale", "db", "1")
    status = daemon.wait_job("app", lambda each: each["rollout"] is None)
    assert (status["revision"], status["rolled_back"]) == (2, None)


@pytest.mark.full
def test_a_failed_update_names_the_revision_that_runs_and_the_update_that_it_also_undoes(daemon):
    ok(daemon, "submit", "--service", "--name", "web", "--", *server("first"))
    ok(daemon, "job", "update", "web", "--env", "A=1", "--detach")
    printed = daemon.cli("job", "update", "web", "--", "false").stderr
    assert "revision 1 returns, which also undoes revision 2 (changed: env)" in printed
    assert "hint: revision 1 is still running" in printed
