"""The socket of a job with `slurm`, as a program in the job uses it."""

import json
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import pytest

import gpulayer as gl
from gpulayer.model.jobs.replicas.session import Frame, FrameReader, Kind
from tests.accounts import UserOf
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

pytestmark = pytest.mark.filterwarnings("ignore:job .* waits")

# Each rank prints its socket, and answers each connection with its rank. It exits when it receives `exit`.
LISTENER = """
import os, socket
directory, name = os.path.split(os.environ["GPULAYER_STEP_SOCKET"])
os.chdir(directory)
listener = socket.socket(socket.AF_UNIX)
listener.bind(name)
listener.listen()
print(os.environ["GPULAYER_JOB_SOCKET"])
while (data := (connection := listener.accept()[0]).recv(100)) != b"exit":
    connection.sendall(data + os.environ["GPULAYER_REPLICA"].encode())
    connection.close()
"""


@contextmanager
def connected(path: str) -> Iterator[socket.socket]:
    directory = os.open(os.path.dirname(path), os.O_RDONLY)
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.settimeout(60)
            connection.connect(f"/proc/self/fd/{directory}/{os.path.basename(path)}")
        finally:
            os.close(directory)
        yield connection


def step(path: str, job: str, replica: int, data: bytes = b"rank ") -> str:
    """Return what the replica has sent, or the error's code."""
    body = json.dumps({"replica": replica}).encode() + b"\n" + Frame(Kind.DATA, data).encoded()
    head = f"POST /v1/jobs/{job}/step HTTP/1.1\r\nhost: job\r\ncontent-type: application/json\r\n"
    with connected(path) as connection:
        connection.sendall(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
        with HTTPResponse(connection) as response:
            response.begin()
            if response.status != 200:
                return str(json.load(response)["code"])
            frames = FrameReader().feed(response.read())
    return b"".join(each.payload for each in frames if each.kind == Kind.DATA).decode()


def ask(path: str, method: str, target: str, body: object = None) -> tuple[int, Any]:
    with connected(path) as opened, closing(HTTPConnection("job")) as connection:
        connection.sock = opened
        connection.request(method, target, body and json.dumps(body), {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            return response.status, json.load(response)


def socket_of(job: Any, replica: int) -> str:
    printed = lambda: [line.text for line in job.logs(replica=replica) if line.kind == "output"]  # noqa: E731
    return str(wait_for(printed, what="the replica listens")[0])


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    made = Hosts(tmp_path_factory.mktemp("sockets"), 2)
    try:
        yield made.start()
    finally:
        made.end()


def test_a_rank_reaches_the_steps_of_its_own_gang_until_they_end(pair: Hosts) -> None:
    job = pair[1].client().submit(gl.batch([sys.executable, "-c", LISTENER], nodes=2, slurm=True))
    first, second = socket_of(job, 0), socket_of(job, 1)
    assert [step(path, job.id, rank) for path in (first, second) for rank in (0, 1)] == ["rank 0", "rank 1"] * 2
    assert step(first, job.id, 2) == "not_found"
    assert step(first, "j-another", 1) == "permission_denied"

    pair[2].stop()
    pair[2].start()
    wait_for(lambda: (step(first, job.id, 1), step(second, job.id, 0)) == ("rank 1", "rank 0"), what="steps work again")

    step(first, job.id, 1, b"exit")
    wait_for(lambda: step(first, job.id, 1) == "replica_ended", what="the end is reported")
    job.cancel()
    job.wait(60)
    for path in (first, second):
        with pytest.raises(ConnectionRefusedError), connected(path):
            pass


def test_the_daemon_follows_no_link_to_another_socket(pair: Hosts) -> None:
    client = pair[1].client()
    one, other = (client.submit(gl.batch([sys.executable, "-c", LISTENER], slurm=True)) for _ in range(2))
    own, others = (Path(socket_of(job, 0)).with_name("steps") / "step.sock" for job in (one, other))
    own.unlink()
    own.symlink_to(others)
    assert step(socket_of(one, 0), one.id, 0) == "unreachable"
    assert step(socket_of(other, 0), other.id, 0) == "rank 0"
    one.cancel()
    other.cancel()


def client_of(pair: Hosts, name: str) -> Any:
    token = pair[1].call("POST", "/v1/tokens", {"role": "submit", "user": name})["token"]
    return gl.connect(pair[1].url, token=token)


def away_from_the_leader(pair: Hosts, client: Any, command: list[str], **options: Any) -> Any:
    node = next(each.name for each in pair.all if each is not pair.leader())
    return client.submit(gl.batch(command, slurm=True, node=node, **options))


def test_a_job_reaches_only_the_batch_jobs_of_its_owner_and_passes_on_only_what_it_has(pair: Hosts) -> None:
    ann, bob, waits = client_of(pair, "ann"), client_of(pair, "bob"), {"labels": {"nowhere": "1"}}
    for name in ("GIVEN", "OTHER"):
        ann.set_secret(name, "a value")
    job = away_from_the_leader(pair, ann, [sys.executable, "-c", LISTENER], secrets="GIVEN", priority=20)
    path, child = socket_of(job, 0), {"command": ["true"], **waits}
    sibling = ann.submit(gl.batch(["true"], slurm=True, **waits))
    as_user = UserOf(pair[1], "ann").submit(["true"], **waits)
    others = [bob.submit(gl.batch(["true"], **waits)).id, ann.submit(gl.service(["true"], **waits)).id, as_user]

    assert [each["id"] for each in ask(path, "GET", "/v1/batches")[1]["jobs"]] == [job.id, sibling.id]
    assert [ask(path, "POST", f"/v1/jobs/{other}/cancel")[0] for other in others] == [403] * 3
    assert ask(path, "POST", f"/v1/jobs/{others[1]}/stop", {"replica": 0})[0] == 403
    assert ask(path, "POST", f"/v1/jobs/{sibling.id}/requeue")[0] == 403
    for more in (
        {"kind": "service"},
        {"secrets": ["OTHER"]},
        {"volumes": ["data"]},
        {"image": "busybox"},
        {"weights": ["hf://org/private"]},
        {"reuse": "shell"},
        {"cache": "kernels"},
        {"after": [f"{sibling.id}:out"]},
    ):
        status, refusal = ask(path, "POST", "/v1/jobs", child | more)
        assert (status, refusal["field"]) == (403, next(iter(more)))

    made = ann.job(ask(path, "POST", "/v1/jobs", child | {"priority": 99, "env": {"GIVEN": "a value"}})[1]["id"])
    spec = made.spec()
    assert (made.status()["owner"], spec["priority"], spec["secrets"], spec["env"]) == ("ann", 20, ["GIVEN"], {})
    assert ask(path, "POST", f"/v1/jobs/{made.status()['number']}/cancel")[0] == 202
    job.cancel()


def test_a_task_cannot_requeue_another_task_of_its_array(pair: Hosts) -> None:
    job = pair[1].client().submit(gl.batch([sys.executable, "-c", LISTENER], slurm=True, completions=2))
    path = socket_of(job, 0)
    assert ask(path, "POST", f"/v1/jobs/{job.id}.1/requeue")[0] == 403
    assert ask(path, "POST", f"/v1/jobs/{job.id}/requeue")[1]["replicas"] == [0]
    job.cancel()


def test_a_job_that_is_being_stopped_can_no_longer_act(pair: Hosts) -> None:
    script = 'trap "" TERM; echo "$GPULAYER_JOB_SOCKET"; exec sleep 600'
    cancelled, requeued, removed = (
        away_from_the_leader(pair, client_of(pair, name), ["sh", "-c", script], stop_grace_seconds=600)
        for name in ("cy", "cy", "dee")
    )
    paths = [socket_of(job, 0) for job in (cancelled, requeued, removed)]
    assert [ask(path, "GET", "/v1/batches")[0] for path in paths] == [200] * 3
    pair[1].call("POST", f"/v1/jobs/{cancelled.id}/cancel")
    assert [ask(paths[1], "POST", f"/v1/jobs/{requeued.id}/requeue")[0] for _ in range(2)] == [202] * 2
    assert pair[1].cli("cluster", "remove-person", "dee").returncode == 0
    assert [ask(path, "POST", "/v1/jobs", {"command": ["true"]})[0] for path in paths] == [403] * 3
    for job in (cancelled, requeued, removed):
        pair[1].call("POST", f"/v1/jobs/{job.id}/cancel", {"force": True})
