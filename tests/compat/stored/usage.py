"""Use every feature of a release on two real daemons, and keep what they store."""

import base64
import json
import sqlite3
import time
from contextlib import closing

import cbor2

from tests.compat.release import LEVELS
from tests.compat.stored.logs import REFERENCE, Log
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve, sh

SLEEP = ["sleep", "1000"]
FAR_UTC = 4_000_000_000
NOWHERE = "http://127.0.0.1:1"


class User:
    """Sends the requests of the reference release. An earlier one refuses those of features that it lacks."""

    def __init__(self, release, daemon):
        self.daemon = daemon
        self.may_refuse = LEVELS[release.version] < LEVELS[REFERENCE]

    def call(self, method, path, body=None):
        """Return the response, or None if the release refuses the request."""
        status, content = self.daemon.request(method, f"/v1/{path}", body)
        if status < 400:
            return json.loads(content or "{}") | {"accepted": True}
        is_expected = self.may_refuse and status < 500
        assert is_expected, f"{method} {path} {body}: {content}"
        return None

    def post(self, path, **body):
        return self.call("POST", path, body or None)

    def delete(self, path):
        return self.call("DELETE", path)

    def submit(self, name, command, kind="batch", **spec):
        return self.post("jobs", kind=kind, name=name, command=command, **spec)

    def run(self, name, script, **spec):
        """Run a batch job to its end."""
        return self.submit(name, sh(script), **spec) and self.daemon.wait_ended(name)

    def start(self, name, **spec):
        """Start a service, and wait until it is ready."""
        return self.submit(name, serve(), "service", **spec) and self.daemon.wait_ready(name)

    def roll(self, name, action, **body):
        """Update or roll back a service, and wait for the end of the rollout."""
        if self.post(f"jobs/{name}/{action}", min_healthy_seconds=0, **body):
            self.daemon.wait_job(name, lambda job: job["rollout"] is None)
            self.daemon.wait_ready(name)

    def wait_running(self, name):
        self.daemon.wait_replica(name, lambda replica: replica["state"] == "ready")

    def end(self, name):
        self.daemon.cancel(name)
        self.daemon.wait_ended(name)


def set_policy(user):
    user.post("quotas/alice", max_gpus=3)
    user.post("quotas/bob", max_gpus=1)
    user.delete("quotas/bob")
    user.post("policy", half_life_seconds=86400)
    for limits in ({"max_kept_mib": 1024}, {"outside_tokens_per_month": 1000}, {"gpu_hours_per_month": 100}):
        user.post("policy", owner="alice", limits=limits)
    user.post("policy", limits={"max_priority": 80})
    user.post("policy", account_uids="71000-71999")
    user.post("policy", limit_memory=False)
    user.post("policy", retention_seconds=90 * 86400)
    for value in ("first", "second"):
        user.post("secrets/TOKEN", value=value)
    user.post("secrets/GONE", value="gone")
    user.delete("secrets/GONE")
    for name in ("ops", "gone"):
        user.post(f"notifications/{name}", webhook=f"{NOWHERE}/hook", signing_secret="TOKEN")
    user.delete("notifications/gone")


def admit_people(user):
    user.post("tokens", role="read", label="dashboard")
    user.delete(f"tokens/{user.post('tokens', role='submit')['id']}")
    for name, role in (("alice", "user"), ("bob", "user"), ("carol", "consumer"), ("dave", "user")):
        user.post("tokens", role=role, user=name, lasts_seconds=86400)
    user.post("tokens", role="invoke", user="alice", scope="shared_models")
    if key := user.post("tokens", role="invoke", user="alice", requests_per_minute=5):
        user.post(f"tokens/{key['id']}", budget_tokens=1000, budget_period="day")
        user.post(f"tokens/{key['id']}/suspend")
        user.post(f"tokens/{key['id']}/restore")
    if agent := user.post("tokens", role="agent", gpu_hours=1, lasts_seconds=3600):
        user.post(f"tokens/{agent['id']}/extend", gpu_hours=2, lasts_seconds=7200)
    user.post("people/bob/end-date", end_date_utc=time.time() + 30 * 86400)
    user.post("people/bob/extend", until_utc=time.time() + 60 * 86400)
    user.post("people/carol/suspend")
    user.post("people/carol/restore")
    user.delete("people/dave")
    user.post("teams/vision", members=["alice"])
    user.post("teams/gone", members=["bob"])
    user.delete("teams/gone")


def run_batches(user):
    user.run("trained", "sleep 1; echo 1 >model.pt", gpus=1)
    user.run("failed", "exit 3", gpus=0.5)
    user.post("jobs/trained/keep", kept=True)
    user.run("scored", """echo '{"loss": 0.5}' >"$GPULAYER_RESULT" """, after=["trained"])
    user.run("secretive", "true", secrets=["TOKEN"])
    user.run("sweep", '[ "$GPULAYER_INDEX" != 1 ]', completions=3, gpus=1)
    if again := user.post("jobs/sweep/rerun", failed=True):
        user.daemon.wait_ended(again["id"])
    user.submit("held", ["true"], gpus=1, gpu_model="A100")
    user.post("jobs/held/hold")
    user.post("jobs/held/release")
    user.post(f"jobs?begin_utc={FAR_UTC}", kind="batch", name="later", command=["true"])
    for name in ("nightly", "gone"):
        user.post("schedules", cron="0 0 29 2 *", spec={"kind": "batch", "name": name, "command": ["true"]})
    user.post("schedules/nightly/run")
    user.post("schedules/nightly/pause")
    user.delete("schedules/gone")
    user.post("prune", jobs=["secretive"] if user.call("GET", "jobs/secretive") else ["failed"])


def preempt(user):
    user.submit("low", SLEEP, gpus=2)
    user.wait_running("low")
    user.end("low")
    if user.submit("yielding", SLEEP, gpus=2, node="n1", preemptible=True, priority=10):
        user.wait_running("yielding")
        user.run("urgent", "true", gpus=2, node="n1", priority=70)
        user.wait_running("yielding")
        user.end("yielding")


def run_services(user):
    user.post("nodes/n2/cordon")
    user.start("web", gpus=0.5, spread="any")
    user.roll("web", "update", changes={"env": {"MODEL": "b"}})
    user.roll("web", "rollback")
    user.post("jobs/web/scale", replicas=2)
    user.daemon.wait_ready("web")
    user.post("jobs/web/stop", replica=1, shrink=True)
    user.post("jobs/web/restart", replicas=[0])
    if user.start("llm", gpus=0.5, model="llm"):
        user.post("tokens", role="invoke", job="llm")
        user.roll("llm", "update", changes={"shared": True})
        for name in ("chat", "gone"):
            user.post("routes", name=name, targets=[{"name": "llm"}])
        user.delete("routes?name=gone")
    user.start("public", expose=True, public=True)
    if user.start("db", stateful=True):
        user.roll("db", "update", changes={"env": {"SCHEMA": "2"}})
    if user.start("ended-db", stateful=True):
        user.end("ended-db")
    user.submit("waits", serve(), "service", gpus=1, gpu_model="A100")
    if user.may_refuse:  # these switches were removed
        user.post("policy", close_exposed=True)
        user.post("policy", gateway_only=True)
    user.post("nodes/n2/uncordon")


def use_canaries(user):
    """Leave one canary paused, beside a service that uses another."""
    if user.may_refuse:
        return
    user.start("queue", private=True)
    user.start("shop", replicas=2, spread="any", uses=["queue"])
    for version in ("promoted", "paused"):
        user.post("jobs/shop/update", changes={"env": {"VERSION": version}}, canary=1, min_healthy_seconds=0)
        user.daemon.wait_job("shop", lambda job: job["rollout"]["is_paused"])
        if version == "promoted":
            user.post("jobs/shop/promote")
            user.daemon.wait_job("shop", lambda job: job["rollout"] is None)


def maintain_nodes(user):
    user.post("nodes/n2/block", reason="a fan")
    user.post("nodes/n2/unblock")
    user.post("nodes/n1/cordon")
    user.submit("drained", SLEEP, gpus=0.25)
    user.wait_running("drained")
    user.post("nodes/n1/uncordon")
    user.post("nodes/n2/drain", deadline_seconds=1)
    user.daemon.wait_replica("drained", lambda replica: (replica["node"], replica["state"]) != ("n2", "ready"))
    user.post("cluster/rotate-keys")
    user.submit("training", SLEEP)
    user.wait_running("training")


def gpus_of(name):
    return TWO_GPUS.replace("GPU-", f"GPU-{name}")


def use(release, home):
    """Leave n1's data directory as `home/log` and as `home/snapshot`, and its backup as `home/backup.json`.

    The first has no snapshot. The second is a little later, and has a snapshot with some entries after it.
    """
    hosts = Hosts(home, 2, config=gpus_of("NODE"))
    first = hosts[1]
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text().replace("NODE", node.name))
        node.command = list(release.command)
    user = User(release, first)
    try:
        hosts.start()
        for part in (
            set_policy,
            admit_people,
            run_batches,
            preempt,
            run_services,
            use_canaries,
            maintain_nodes,
        ):
            part(user)
        (home / "backup.json").write_text(json.dumps(first.call("POST", "/v1/cluster/backup")))
        first.kill9()
        first.clone_data_dir(home / "log")

        usual = first.config_path.read_text()
        first.config_path.write_text(f"{usual}\n[storage]\nsnapshot_every = 5\n")
        first.start()
        wait_for(lambda: user.post("tokens", role="read") and "voter.snapshot" in first.log_tail(1000))
        first.kill9()
        first.config_path.write_text(usual)
        first.start()
        user.end("training")
        user.run("last", "true")
        first.kill9()
        first.clone_data_dir(home / "snapshot")
    finally:
        hosts.end()


def log_in(directory):
    """Return the last snapshot of a data directory, and the entries after it."""
    with closing(sqlite3.connect(directory / "log.db")) as database:
        newest = 'SELECT "index", blob FROM snapshot JOIN snapshot_blob USING ("index") WHERE complete ORDER BY 1 DESC'
        base, blob = database.execute(newest).fetchone() or (0, None)
        rows = database.execute('SELECT "index", term, kind, payload FROM log WHERE "index" > ? ORDER BY 1', [base])
        entries = [[index, term, kind, cbor2.loads(data) if data else None] for index, term, kind, data in rows]
    return Log(f"a daemon's {directory.name}", snapshot=blob and cbor2.loads(blob), entries=entries)


def backup_in(text):
    document = json.loads(text)
    state = cbor2.loads(base64.b64decode(document.pop("state")))
    del document["sha256"]
    return Log("a daemon's backup", snapshot=state, backup=document)
