"""Real daemons tell when a waiting job starts, who is in its way, and which GPUs are reserved."""

import re
import subprocess
import time

import pytest

import gpulayer as gl
from tests.gateway.harness import request
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import WAIT_SECONDS, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.traffic import SERVER, gateway_port

TWO_HOURS = 7200


def hold_a_gpu(daemon, name, **spec):
    job = daemon.batch(SLEEP, name=name, **{"gpus": 1, **spec})
    daemon.wait_replica(job, lambda replica: replica["pid"])
    return job


def submit_attached(daemon, name, last):
    """Submit a two-GPU job attached, and return what the command prints up to the first line that has `last`."""
    argv = [*daemon.command, "submit", "--name", name, "--gpus", "2", "--wait", f"{WAIT_SECONDS}s", "--", "true"]
    env, printed = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}, ""
    with subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as command:
        while last not in printed and (line := command.stderr.readline()):
            printed += line
        command.kill()
    return printed


def metric(daemon, series):
    found = re.search(rf"^gpulayer_{series} (\S+)$", daemon.request("GET", "/metrics")[-1].decode(), re.MULTILINE)
    return found and float(found[1])


@pytest.mark.shared_daemon
def test_a_waiting_job_learns_who_is_in_its_way_and_its_gpus_are_not_shown_as_free(daemon):
    """`job explain` named no job, reservation or position, and `status` showed the reserved GPU as free."""
    train = hold_a_gpu(daemon, "train", timeout_seconds=TWO_HOURS)
    preview = daemon.cli("submit", "--dry-run", "--gpus", "2", "--", "true").stdout
    assert re.search(r"^expected start: by .*\n^in the way: train\.0 .*on n1 ends within \dh", preview, re.MULTILINE)

    assert "gpulayer: expected start: by " in submit_attached(daemon, "big", "in the way: train.0")
    status = daemon.wait_job("big", lambda status: status["outlook"]["reserved_since_utc"])
    outlook = status["outlook"]
    assert [outlook[key] for key in ("position", "start", "reserved", "nodes")] == [1, "known", True, ["n1"]]
    assert outlook["start_by_utc"] == status["expected_start_utc"] == pytest.approx(time.time() + TWO_HOURS, abs=200)
    assert [(each["job"], each["node"], each["how"]) for each in outlook["in_the_way"]] == [(train, "n1", "ends")]
    assert daemon.client().job("big").explain()["outlook"] == outlook
    explained = daemon.cli("job", "explain", "big").stdout
    assert all(each in explained for each in ("queue: position 1 of 1", "reserved: n1", "in the way: train.0"))
    assert "its GPUs are reserved next for: big" in daemon.cli("job", "status", "train").stdout

    behind = daemon.job(daemon.batch(["true"], gpus=1))["outlook"]
    assert (behind["position"], behind["waiting"], [each["name"] for each in behind["behind"]]) == (2, 2, ["big"])
    assert [(each["free"], each["reserved"]) for each in daemon.call("GET", "/v1/status")["gpus"]] == [(0, 1)]
    assert re.search(r"(?s) 0 +reserved for big\n.*big is waiting: .*it\s+starts\s+by", daemon.cli("status").stdout)
    listed = {each["name"]: each["expected_start_utc"] for each in daemon.client().jobs()}
    assert (listed["big"], listed["train"]) == (pytest.approx(outlook["start_by_utc"]), None)
    assert "1 held, 1 reserved" in daemon.cli("resources", "list").stdout
    assert metric(daemon, r'gpus\{model="H100",state="reserved"\}') == 1
    (node,) = daemon.client().overview()["nodes"].values()
    assert sorted(each["share_reserved"] for each in node["devices"]) == [0, 1]


@pytest.mark.shared_daemon
def test_a_model_behind_a_long_job_has_one_estimate_which_is_true_or_unknown(daemon):
    """The status and Retry-After gave the model's bare start time, although its GPUs were held for two hours."""
    scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 0.5, "hold_timeout_seconds": 0}
    daemon.submit(SERVER, name="llm", gpus=2, expose=True, public=True, **scaling)
    port = gateway_port(daemon)
    idle = daemon.wait_job("llm", lambda status: status["state"] == "idle" and not status["replicas"])["autoscaling"]
    assert idle["expected_wait_seconds"] == idle["start_seconds"] > 0

    def expected_wait():
        return daemon.job("llm")["autoscaling"]["expected_wait_seconds"]

    def refusal(is_awaited):
        def ask():
            response = request(port, "GET", "/s/llm/")
            found = int(response.headers["Retry-After"]), response.json["message"]
            return found if is_awaited(found[0]) else None

        return wait_for(ask)

    hold_a_gpu(daemon, "limited", timeout_seconds=TWO_HOURS)
    about_two_hours = pytest.approx(TWO_HOURS, abs=200)
    assert (expected_wait(), daemon.job("llm")["outlook"]["reserved"]) == (about_two_hours, False)
    endless = hold_a_gpu(daemon, "endless")
    assert expected_wait() is None
    assert refusal(lambda seconds: seconds == 25)[1].endswith("the expected wait is unknown")
    assert (expected_wait(), metric(daemon, r'service_expected_wait_seconds\{job_name="llm"\}')) == (None, None)
    assert "expected wait for a request: unknown" in daemon.cli("job", "status", "llm").stdout

    daemon.cancel(endless)
    assert refusal(lambda seconds: seconds > 1000)[0] == about_two_hours
    assert expected_wait() == about_two_hours
    assert metric(daemon, r'service_expected_wait_seconds\{job_name="llm"\}') == about_two_hours


@pytest.mark.shared_daemon
def test_a_job_that_can_never_start_is_accepted_with_a_warning_and_reserves_nothing(daemon):
    web = {"kind": "service", "name": "web", "command": SLEEP, "port": False, "gpus": 1}
    assert daemon.call("POST", "/v1/jobs", web)["warning"] is None
    daemon.wait_ready("web")
    with pytest.warns(gl.JobWaits, match="web"):
        large = daemon.client().submit(gl.batch(["true"], name="large", gpus=2))
    assert daemon.client().dry_run(gl.batch(["true"], gpus=2))["warning"]["code"] == "blocked"
    outlook = large.status()["outlook"]
    assert (outlook["start"], outlook["reserved"]) == ("never", False)
    assert [(each["name"], each["how"]) for each in outlook["in_the_way"]] == [("web", "stays")]
    assert "never starts" in daemon.cli("job", "list").stdout
    assert [(each["free"], each["reserved"]) for each in daemon.call("GET", "/v1/status")["gpus"]] == [(1, 0)]
    attached = submit_attached(daemon, "attached", "hint: ")
    assert (attached.count("warning: "), "in the way: web.0" in attached) == (1, True), attached

    assert "when capacity is free" not in attached + daemon.cli("job", "status", "large").stdout

    # A service is not in its own way, but in that of a job whose name is derived from the same word.
    for dry_run in ("?dry_run=1", ""):
        twin = {"kind": "batch", "command": ["web"], "gpus": 2}
        assert daemon.call("POST", f"/v1/jobs{dry_run}", twin)["warning"]["code"] == "blocked"
    pair = daemon.submit(SLEEP, port=False, replicas=2)
    daemon.wait_replica(pair, lambda replica: replica["pid"])
    status = daemon.job(pair)
    assert (status["outlook"]["in_the_way"], "--spread any" in status["reason"]["hint"]) == ([], True)
    assert daemon.call("POST", "/v1/jobs/web/update", {"changes": {"gpus": 2}})["warning"] is None
    daemon.cancel("web")
    assert daemon.wait_ended("large")["state"] == "succeeded"


@pytest.mark.full
def test_a_node_without_the_log_shows_reserved_gpus_and_still_responds_without_a_leader(tmp_path):
    hosts = Hosts(tmp_path, 2)
    leader, worker = hosts.all
    leader.config_path.write_text(leader.config_path.read_text() + TWO_GPUS)
    worker.config_path.write_text('voter = "no"\n' + worker.config_path.read_text())

    def reserved():
        return [each["reserved"] for each in worker.call("GET", "/v1/resources")["models"]]

    try:
        token = leader.start().call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
        worker.start("--join", f"127.0.0.1:{leader.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
        hold_a_gpu(leader, "train")
        leader.batch(["true"], name="big", gpus=2)
        wait_for(lambda: reserved() == [1])
        wait_for(lambda: "reserved for big" in worker.cli("node", "status", leader.name).stdout)
        leader.kill9()
        assert reserved() == [0]
    finally:
        hosts.end()


@pytest.mark.shared_daemon
def test_a_sweep_leaves_room_for_a_model_and_a_caller_learns_at_once_when_none_is_left(daemon):
    scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 0.5, "hold_timeout_seconds": 600}
    daemon.submit(SERVER, name="chat", gpus=1, expose=True, public=True, **scaling)
    port = gateway_port(daemon)
    daemon.batch(SLEEP, name="sweep", gpus=1, completions=5, timeout_seconds=TWO_HOURS)
    daemon.wait_job("chat", lambda status: status["state"] == "idle" and not status["replicas"])
    assert "keeps room for the model chat" in daemon.cli("job", "explain", "sweep").stdout
    assert "keeps room for the model chat" in daemon.cli("job", "status", "sweep").stdout
    assert request(port, "GET", "/s/chat/").status == 200

    hold_a_gpu(daemon, "urgent", priority=60, timeout_seconds=TWO_HOURS)
    assert "urgent has taken the last room for chat" in daemon.cli("job", "events", "chat").stdout
    wait_for(lambda: "batch work holds its GPUs" in request(port, "GET", "/s/chat/").json["message"])


@pytest.mark.shared_daemon
def test_the_list_says_never_only_where_the_status_does(daemon):
    daemon.wait_replica(daemon.batch(SLEEP, gpus=2), lambda replica: replica["pid"])
    jobs = [daemon.batch(SLEEP, **keys) for keys in ({"gpus": 2}, {"gpus": 3}, {"gpus": 3, "completions": 2})]
    listed = {job["id"]: job["reason"] for job in daemon.client().jobs()}
    assert [daemon.job(job)["outlook"]["start"] == "never" for job in jobs] == [False, True, True]
    assert ["never" in listed[job]["code"] + listed[job]["text"] for job in jobs] == [False, True, True], listed
