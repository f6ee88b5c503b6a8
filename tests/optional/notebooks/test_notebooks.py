"""`gpulayer notebook` with a stand-in for JupyterLab. tests/ui/test_notebook.py has the real one."""

import json
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from urllib.parse import urlsplit

import pytest

import gpulayer
from gpulayer.optional.notebooks.rules import LINKS_MAX, SECRET
from tests.fakes.jupyterlab import stand_in_index
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import get, read, wait_for


@pytest.fixture
def node(make_daemon, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=2)
    nvml.use(0, 0)
    nvml.use(1, 0)
    return make_daemon(env=nvml.env() | stand_in_index(tmp_path)).start()


def client_of(node, role, user):
    return gpulayer.connect(node.url, token=node.call("POST", "/v1/tokens", {"role": role, "user": user})["token"])


def checked_token(node, opened):
    """Return the token in a link, which must be the one that the server has."""
    token = urlsplit(opened["link"]).fragment.partition("&")[2]
    assert get(node.wait_ready(opened["id"])[0]) == sha256(token.encode()).hexdigest()
    return token


def test_an_idle_notebook_is_parked_and_comes_back_with_its_files_on_other_gpus(node):
    first = node.cli_json("notebook", "--gpus", "1")
    name = first["name"]
    token = checked_token(node, first)
    assert node.job(name)["gateway"]["private"]
    assert node.cli("job", "exec", name, "--", "sh", "-c", "echo work > notes").returncode == 0
    seen = [node.request("GET", f"/v1/jobs/{name}{part}")[1] for part in ("", "/spec", "/logs", "/events")]
    seen += [read(f"/proc/{node.replica(name)['pid']}/{part}") for part in ("cmdline", "environ")]
    assert token.encode() not in b"".join(seen) + node.log_path.read_bytes()

    node.client().set_policy(idle_timeout_seconds=1)
    parked = node.wait_job(name, lambda status: status["state"] != "running")
    assert parked["state"] == "parked"
    assert "unused" in parked["reason"]["text"]
    assert "gpulayer notebook" in parked["reason"]["hint"]
    node.client().set_policy(idle_timeout_seconds=0)

    again = node.cli_json("notebook", "--gpus", "2")
    assert (again["id"], checked_token(node, again)) == (first["id"], token)
    assert len(node.replica(name)["devices"]) == 2
    assert node.cli("job", "exec", name, "--", "cat", "notes").stdout == "work\n"

    # This job runs as the daemon, so the same name with a lesser role must not enter it.
    client_of(node, "submit", "alice").start_notebook()
    with pytest.raises(gpulayer.Refused, match="another role"):
        client_of(node, "user", "alice").notebook_link()
    with pytest.raises(gpulayer.PermissionDenied):
        client_of(node, "read", "alice").notebook_link()


def test_the_hint_of_a_job_behind_her_notebook_stops_it_and_keeps_its_files(node):
    assert node.cli("notebook", "--stop").returncode == 4
    name = node.cli_json("notebook", "--gpus", "2")["name"]
    node.cli("job", "exec", name, "--", "sh", "-c", "echo work > notes")
    waited = node.cli("submit", "--name", "train", "--gpus", "1", "--wait", "2s", "--", "true")
    assert "gpulayer notebook --stop" in waited.stderr
    assert f"job cancel {name}" not in waited.stderr

    assert node.cli("notebook", "--stop", "--gpus", "1").returncode == 2
    assert node.cli_json("notebook", "--stop")["state"] == "parked"
    assert node.wait_ended("train")["state"] == "succeeded"
    assert node.cli("notebook", "--stop").returncode == 0
    assert node.cli_json("notebook")["gpus"] == 2
    assert node.cli("job", "exec", name, "--", "cat", "notes").stdout == "work\n"


@pytest.mark.full
def test_a_notebook_says_why_it_waits_and_takes_a_smaller_wish(node):
    node.wait_replica(node.batch(["sleep", "300"], name="train", gpus=1), lambda replica: replica["pid"])
    for _ in ("new", "running"):
        waited = node.cli("notebook", "--gpus", "2", "--wait", "4s")
        assert "job cancel" not in waited.stderr
        assert (waited.returncode, waited.stdout) == (124, "")
        assert "GPU" in waited.stderr or "fits" in waited.stderr
        name = node.cli_json("notebook", "--gpus", "1")["name"]
        node.cli("job", "exec", name, "--", "sh", "-c", "echo work >> notes")
    pid = node.replica(name)["pid"]
    assert node.cli_json("notebook")["gpus"] == 1
    assert "8 needed" in node.cli("notebook", "--gpus", "8", "--detach").stderr
    assert node.cli("notebook").stdout.startswith("http")
    assert node.replica(name)["pid"] == pid
    assert node.cli_json("notebook", "--gpus", "0.5", "--gpu-model", "*")["gpu_model"] == ["*"]
    assert node.cli_json("notebook", "--gpus", "0")["gpu_model"] == []
    assert node.cli("job", "exec", name, "--", "cat", "notes").stdout == "work\nwork\n"
    for bad in ("-1", "1.5", "nan", "many"):
        assert node.cli("notebook", f"--gpus={bad}").returncode == 2


@pytest.mark.full
def test_repeated_requests_make_one_notebook_and_few_keys(node):
    with ThreadPoolExecutor(4) as pool:
        (job,) = set(pool.map(lambda _: node.client().start_notebook()["id"], range(4)))
    node.call("POST", f"/v1/secrets/{SECRET}", {"value": "replaced"})
    for _ in range(LINKS_MAX + 2):
        token = checked_token(node, node.client().notebook_link())
    assert len(node.call("GET", "/v1/tokens")["tokens"]) == LINKS_MAX

    node.cancel(job)
    node.wait_ended(job)
    new = node.cli("notebook", "--json")
    assert f"--load {job}" in new.stderr
    assert checked_token(node, json.loads(new.stdout)) != token
    assert node.cli("job", "cp", f"{job}:.", "old").returncode == 0
    assert not list((node.home / "old").rglob("token"))


@pytest.mark.full
def test_another_job_with_the_name_is_left_alone(node):
    alice = client_of(node, "submit", "alice")
    for owner in (alice, node.client()):
        job = owner.submit(gpulayer.service(["sleep", "300"], name="notebook-alice", expose=True))
        with pytest.raises(gpulayer.Refused, match=job.id):
            alice.start_notebook(gpus=1)
        assert job.status()["revision"] == 1
        node.cancel(job.id)
        node.wait_ended(job.id)


@pytest.mark.full
def test_a_failed_installation_is_explained(node, tmp_path):
    next(tmp_path.glob("jupyterlab-*.whl")).unlink()
    job = node.cli_json("notebook", "--detach")["id"]
    wait_for(lambda: "UV_DEFAULT_INDEX" in str(node.job(job)["reason"]), what=lambda: node.job(job))
