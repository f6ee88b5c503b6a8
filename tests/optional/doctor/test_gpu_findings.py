"""The jobs that `gpulayer doctor --gpus` submits, how long it waits for them, and its findings."""

import json
from functools import partial
from types import SimpleNamespace

import pytest

from gpulayer import __version__
from gpulayer.model.errors import NotFound, PermissionDenied, Refused
from gpulayer.model.nodes.finding import Finding
from gpulayer.optional.doctor import gpu_test, probe_jobs
from gpulayer.optional.doctor.report import bug_report, labelled
from gpulayer.wire.api.description import short_json
from tests.cli import transcripts
from tests.cli.statuses import (
    EXIT_1,
    LOADING,
    NO_CAPACITY,
    PULLING,
    batch,
    last_exit,
    log_line,
    reason,
    replica,
)
from tests.optional.doctor.documents import gpu, node

shown = transcripts.shown

PODMAN = {"engine": "podman", "version": "5.0", "error": None}


def printed(*facts):
    """A probe that has ended, with a replica for each of `facts`. None stands for a replica without output."""
    replicas = [replica("ended", EXIT_1, index=index, node=f"gpu{index + 1}") for index in range(len(facts))]
    lines = [log_line(json.dumps(each), replica=index) for index, each in enumerate(facts) if each is not None]
    return batch(*replicas, state="succeeded"), [*lines, log_line('{"step": "load"}', stream="stderr")]


def passed(index, gigabytes=20):
    return {"assigned": gpu(index)["uuid"], "step": "done", "copy_bytes_per_second": gigabytes * 1e9}


ONE_RANK = printed({})


@pytest.fixture
def cluster(shown, monkeypatch):
    """Return a function that makes a client, whose jobs have the given outcomes in the order of their submits."""
    now = shown.clock.monotonic
    new_probe = probe_jobs.ProbeJob
    monkeypatch.setattr(probe_jobs, "ProbeJob", lambda *given: new_probe(*given, submitted_at=now(), running_at=now()))
    monkeypatch.setattr(probe_jobs, "secrets", SimpleNamespace(token_hex=lambda count: "a" * 2 * count))
    monkeypatch.setattr(probe_jobs, "Job", lambda client, id, name: client.jobs[id])

    def client(outcomes, nodes=(), *, shows_jobs=False):
        left = list(outcomes)
        jobs = {}

        def remark(text, id, *_):
            shown.remark(f"-> {text} {id} after {shown.clock.seconds:g}s")

        def submit(request):
            if shows_jobs:
                shown.remark(f"-> submit {request.spec.argv[5:]} {short_json(request.spec) | {'command': '…'}}")
            outcome = left.pop(0)
            if isinstance(outcome, Exception):
                raise outcome
            id = f"j-{len(jobs)}"
            status, log = outcome
            jobs[id] = shown.handle({"id": id}, status=status, logs=log, quiet=["status", "logs"])
            jobs[id].cancel = partial(remark, "cancel", id)
            jobs[id].wait = lambda seconds: shown.remark(f"-> wait for {id}, at most {seconds:g}s")
            return {"id": id, "name": request.spec.name}

        prune = partial(remark, "prune") if shows_jobs else lambda id: None
        return SimpleNamespace(jobs=jobs, submit_document=submit, prune=prune, nodes=lambda: nodes)

    return client


def show_findings(shown, client, nodes, *, image=None):
    for result in gpu_test.test_nodes(client, nodes, is_all=len(nodes) > 1, image=image, seconds=30):
        finding = labelled(result)
        hint = f" [{finding.hint}]" if finding.hint else ""
        shown.remark(f"{finding.status} {finding.check}: {finding.text}{hint}")


def test_each_free_gpu_is_tested_alone_then_with_its_peers_and_then_in_a_container(shown, cluster):
    first = node("gpu1", gpu(0), gpu(1), gpu(2, held_by=["j-1"]), containers=PODMAN, limits=["memory", "cpu", "pids"])
    second = node("gpu2", gpu(0, kind="rocm"), containers=PODMAN | {"error": "it does not respond"})
    later = first | {"devices": [gpu(0, held_by=["j-2"]), gpu(1)]}
    rank = {"is_rank": True, "interface": "eth0", "mtu": 1500, "nccl_setting": "eth0"}
    outcomes = [
        printed(rank | {"paths": {"1": ""}}, rank),
        printed(passed(1), passed(0, 5)),
        printed(passed(0)),
        printed({"assigned": f"{gpu(0)['uuid']},{gpu(1)['uuid']}", "visible": 2, "pair": [0, 1]}),
        printed({"assigned": gpu(1)["uuid"], "load_error": "no libcuda"}),
    ]
    with shown.case("two nodes, and one that is cordoned"):
        nodes = [second | {"name": "gpu3", "id": "n-gpu3", "marks": ["cordoned"]}, first, second]
        show_findings(shown, cluster(outcomes, [later], shows_jobs=True), nodes, image="python:3")
    with shown.case("one node"):
        client = cluster([ONE_RANK, printed(passed(0))], shows_jobs=True)
        show_findings(shown, client, [node("gpu1", gpu(0), containers=PODMAN)])
    assert shown.text == shown.snapshot


def test_what_cannot_be_tested_is_named_with_its_reason(shown, cluster):
    taken = [gpu(0, held_by=["j-1"]), gpu(1, foreign=True), gpu(2, blocked=True), gpu(3, kind="tpu")]
    nodes = {
        "a silent node": node("gpu1", gpu(0), state="silent"),
        "a restricted node": node("gpu1", gpu(0), marks=["cordoned", "draining"]),
        "no GPU": node("gpu1", gpu(None, kind="cpu")),
        "a broken driver": node("gpu1", gpu_detect="error", undetected=["NVML: mismatch", "no amdgpu"]),
        "a broken driver without details": node("gpu1", gpu_detect="error"),
        "no free GPU": node("gpu1", *taken),
        "an unhealthy GPU": node(
            "gpu1", gpu(0, unhealthy="Xid 79", parent="GPU-p"), gpu(None, uuid="GPU-x", blocked=True)
        ),
    }
    for title, each in nodes.items():
        with shown.case(title):
            show_findings(shown, cluster([ONE_RANK]), [each])
    pair = node("gpu1", gpu(0), gpu(1))
    cases = {
        "one GPU fails, so the peers are not tested": (pair, [printed(passed(0), passed(1, 0) | {"step": "kernel"})]),
        "a replica has no output": (pair, [printed(passed(0), None)]),
        "the peers have no output": (pair, [printed(passed(0), passed(1)), printed(None)]),
        "the peers are refused": (pair, [printed(passed(0), passed(1)), Refused("the quota is 1")]),
        "partitions of two models": (
            node("gpu1", gpu(0, parent="GPU-p"), gpu(1, parent="GPU-p", model="T4")),
            [printed(passed(0), passed(1, 5))],
        ),
    }
    for title, (each, outcomes) in cases.items():
        with shown.case(title):
            show_findings(shown, cluster([ONE_RANK, *outcomes]), [each])
    assert shown.text == shown.snapshot


def test_a_probe_without_a_result_is_given_up_in_time_and_explained(shown, cluster):
    def failed(why=None, **changes):
        return batch(replica("ended", why, **changes), state="failed"), []

    outcomes = {
        "refused": Refused("the quota is 0"),
        "forbidden": PermissionDenied("this token cannot submit"),
        "forgotten": (NotFound("there is no such job"), []),
        "queued": (batch(replica("waiting"), state="waiting", reason=NO_CAPACITY), []),
        "pulling": (batch(replica("starting", PULLING)), []),
        "stuck in its start": (batch(replica("starting", LOADING)), []),
        "hanging": (batch(), []),
        "no Python": failed(last_exit=last_exit(86)),
        "no image": failed(reason("pull_failed", "connection refused")),
        "failed": failed(EXIT_1, last_exit=last_exit()),
        "failed without a reason": failed(),
    }
    for title, outcome in outcomes.items():
        with shown.case(title):
            show_findings(shown, cluster([ONE_RANK, outcome]), [node("gpu1", gpu(0))])
    with shown.case("no Python in the image"):
        client = cluster([ONE_RANK, Refused("the quota is 0"), outcomes["no Python"]])
        show_findings(shown, client, [node("gpu1", gpu(0), gpu(1), containers=PODMAN)], image="busybox")
    for title, outcome in {"refused": Refused("the quota is 0"), "half silent": printed({}, None)}.items():
        with shown.case(f"the network's probe is {title}"):
            show_findings(shown, cluster([outcome]), [node("gpu1")])
    assert shown.text == shown.snapshot


def test_a_bug_report_names_no_node_gpu_or_private_image(shown):
    tested = [node("zeus", gpu(0), gpu(1), containers=PODMAN), node("hera")]
    text = f"{gpu(1)['uuid']} on zeus cannot run registry.corp/team/app:1"
    results = [
        gpu_test.Result(Finding("gpu", "error", text, "ask athena"), "zeus", gpu(1), "podman", 1234.56),
        gpu_test.Result(Finding("network", "ok", "python:3 works")),
    ]
    report = bug_report(results, tested, [*tested, node("athena")], "registry.corp/team/app:1")
    assert report.pop("gpulayer_version") == __version__
    assert json.dumps(report, indent=1) + "\n" == shown.snapshot
    assert bug_report(results, tested, tested, "python:3")["findings"][1]["text"] == "python:3 works"
