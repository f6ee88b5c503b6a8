"""Identify the callers of the unix sockets: an account with or without a token, and a job at its own socket."""

from tests.api.lab import HOUR, Client, Lab

WHO = ("role", "name", "token")
CHILD = {"name": "child", "command": ["work"]}


def at_socket(lab, name, secret, node="gpu1"):
    return Client(lab, f"root with {name}", secret, node, socket="admin")


def inside(lab, name, replica=0):
    instance = lab.job(name).replica(replica).assignment
    return Client(lab, f"{name}.{replica}", "", lab.state.nodes[instance.node].name, socket=instance.id)


def test_a_valid_token_replaces_the_account_and_any_other_is_ignored(snapshot):
    lab = Lab()
    key = lab.alice.quietly.post("/v1/tokens", {"role": "invoke"})["token"]
    nameless = lab.ada.quietly.post("/v1/tokens", {"role": "admin"})["token"]
    for name, secret in (
        ("no token", ""),
        ("a user's token", lab.alice.secret),
        ("an admin's token", lab.ada.secret),
        ("an admin's token without a name", nameless),
        ("a key", key),
        ("the token of another cluster", "gpl_other"),
    ):
        at_socket(lab, name, secret).get("/v1/whoami", only=WHO)
    Client(lab, "a key over TCP", key).get("/v1/whoami")
    Client(lab, "nobody over TCP", "").get("/v1/whoami")
    lab.alice.get("/v1/whoami", headers={"host": "gpus.example:7700"})
    assert lab.transcript == snapshot


def test_an_agent_whose_token_has_ended_does_not_fall_back_to_the_account(snapshot):
    lab = Lab()
    expiring = at_socket(lab, "an agent's token", lab.agent_of(lab.alice).secret)
    revoked = at_socket(lab, "a revoked agent's token", lab.agent_of(lab.bob).secret)
    lab.bob.quietly.delete(f"/v1/tokens/{revoked.quietly.get('/v1/whoami')['token']}")
    expiring.get("/v1/whoami", only=WHO)
    revoked.get("/v1/whoami")
    lab.wait(HOUR)
    expiring.get("/v1/whoami")
    assert lab.transcript == snapshot


def test_a_token_that_cannot_be_validated_lets_the_account_read_and_change_nothing(snapshot):
    lab = Lab(3)
    lab.nodes["gpu3"].is_standby = True
    lab.lose_leader()
    client = at_socket(lab, "a user's token", lab.alice.secret, "gpu2")
    client.get("/v1/whoami", only=WHO)
    client.post("/v1/jobs", CHILD)
    lab.note("gpu3 has the log, and so knows which tokens are not the cluster's")
    at_socket(lab, "the token of another cluster", "gpl_other", "gpu3").post("/v1/cluster/recover", only=("code",))
    assert lab.transcript == snapshot


def test_a_job_submits_and_cancels_only_the_batch_jobs_of_its_owner(snapshot):
    lab = Lab()
    lab.run(lab.alice, "parent", slurm=True, workdir="/home/alice", node="gpu2")
    lab.run(lab.alice, "sibling", slurm=True, workdir="/home/alice")
    lab.run(lab.alice, "plain")
    lab.serve(lab.alice, "web")
    lab.run(lab.bob, "foreign")
    parent = inside(lab, "parent")
    parent.post("/v1/jobs", {**CHILD, "slurm": True, "workdir": "/home/alice"}, only=("name",))
    listed = parent.quietly.get("/v1/batches")["jobs"]
    assert [each["name"] for each in listed] == ["parent", "sibling", "plain", "child"]
    for name in ("web", "foreign", "none", "child"):
        parent.post(f"/v1/jobs/{name}/cancel")
    parent.post("/v1/jobs/sibling/requeue")
    parent.get("/v1/tokens")
    lab.alice.post("/v1/jobs/parent/step", {"replica": 0})
    assert lab.transcript == snapshot


def test_a_task_requeues_only_itself_and_then_no_longer_acts_for_its_owner(snapshot):
    lab = Lab()
    lab.run(lab.sam, "sweep", slurm=True, workdir="/srv", completions=2, parallelism=2, node="gpu1")
    task = inside(lab, "sweep", 1)
    task.post("/v1/jobs/sweep.0/requeue")
    task.post("/v1/jobs/sweep/requeue")
    task.get("/v1/batches")
    lab.settle()
    task.post("/v1/jobs/sweep/requeue")
    assert lab.transcript == snapshot


def test_the_holder_of_a_key_is_advised_to_ask_for_the_role_user_and_not_submit():
    lab = Lab()
    key = lab.alice.quietly.post("/v1/tokens", {"role": "invoke"})["token"]
    Client(lab, "a guest", key).post("/v1/jobs", {"kind": "batch", "command": ["id"]})
    assert "ask an admin for a token with the role user" in " ".join(str(lab.transcript).split())
