"""Render job, node and dry-run tables from documents, on terminals of several widths and in a pipe."""

import sys
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.cli.commands.jobs import job_list
from gpulayer.cli.commands.nodes import node_list
from gpulayer.cli.commands.resources import resources_list
from gpulayer.cli.commands.status import SERVICES_SHOWN_MAX, print_cluster
from gpulayer.cli.commands.usage import usage
from gpulayer.cli.jobs import submission
from gpulayer.cli.jobs.ranking import require_complete
from gpulayer.core.placement.cluster.capacity import node_capacity
from gpulayer.model.nodes.node import Block
from gpulayer.wire.api.nodes import node_to_json, resources_to_json
from tests.cli.commands.status_documents import status, stock
from tests.eager import replace_everywhere
from tests.wording import pin

Render = Callable[[int | None, Callable[[], object]], str]
NOW = 1_800_000_000.0
LONG_NAME = "gpu-cluster-datacenter-frankfurt-rack-0012-position-03-node-007"


@pytest.fixture
def render(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Render:
    """Return a function that runs a command on a terminal of a given width, or in a pipe for None."""

    def run(width: int | None, command: Callable[[], object]) -> str:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: NOW)
            patch.setattr(sys.stdout, "isatty", lambda: width is not None)
            patch.setenv("COLUMNS", str(width))
            command()
        output = capsys.readouterr().out.replace("\033[1m", "").replace("\033[0m", "")
        assert width is None or max(map(len, output.splitlines())) <= width, output
        return output

    return run


def responding(**documents: object) -> Any:
    """Return a connection whose client methods return the given documents."""
    methods = {name: lambda *_, document=document, **options: document for name, document in documents.items()}
    return SimpleNamespace(client=lambda: SimpleNamespace(**methods))


def listing(jobs: list[dict[str, Any]]) -> Any:
    return responding(jobs=jobs, newest_jobs={"jobs": jobs, "next": None})


def job(name: str, **fields: object) -> dict[str, Any]:
    return {
        **{"name": name, "id": f"j-{name[:10]:a<10}", "kind": "service", "state": "running", "gpus": 1},
        **{"ready": 1, "replicas": 1, "restarts": 0, "crash_looping": False, "reason": None, "warning": None},
        **{"submitted_at_utc": NOW - 300, "node": "gpu1", "nodes": 1, "endpoint": None},
        **{"queue_position": None, "warning_codes": []},
        **fields,
    }


NO_CAPACITY = {"code": "no_capacity", "text": "1 of 4 GPUs free on gpu1, gpu2 and gpu3, 2 needed", "hint": ""}
CRASH_LOOP = {"code": "crash_loop", "text": "flaky.0 is crash-looping: 4 runs in a row ended early", "hint": ""}
LLM = job("llm", ready=3, replicas=3, nodes=3, endpoint="192.168.100.17:20013")
FLAKY = job("flaky", state="starting", ready=0, restarts=3, crash_looping=True, warning=CRASH_LOOP)
JOBS = [
    LLM,
    job("train", kind="batch", ready=2, replicas=2, nodes=2, gpus=4),
    job("eval", kind="batch", state="waiting", ready=0, gpus=2, node=None, nodes=0, reason=NO_CAPACITY),
    FLAKY,
]


@pytest.mark.parametrize("width", [80, 100, 160, None])
def test_job_list_has_one_line_per_job_with_its_location(render: Render, width: int | None) -> None:
    output = render(width, lambda: job_list(connection=listing(JOBS)))
    _, llm, train, waiting, flaky = output.splitlines()
    assert "192.168.100.17:20013 +2" in llm
    assert "gpu1 +1" in train
    assert "1 of 4 GPUs free" in waiting
    assert "crash-looping" in flaky.split()
    pin(output)


@pytest.mark.parametrize("width", [80, 100])
def test_job_list_fits_long_and_duplicate_names(render: Render, width: int) -> None:
    jobs = [job("x" * 63, id=f"j-{letter * 10}", node=LONG_NAME, reason=NO_CAPACITY) for letter in "ab"]
    lines = render(width, lambda: job_list(connection=listing(jobs))).splitlines()
    assert [line.split()[1] for line in lines[1:]] == [each["id"] for each in jobs]


def test_piped_job_list_is_complete(render: Render) -> None:
    jobs = [job("x" * 63, node=LONG_NAME, reason=NO_CAPACITY)]
    output = render(None, lambda: job_list(connection=listing(jobs)))
    assert all(part in output for part in ("x" * 63, jobs[0]["id"], LONG_NAME, f"no_capacity: {NO_CAPACITY['text']}"))


def test_status_names_running_services(render: Render) -> None:
    def job_lines(*services: object) -> str:
        document = status([stock(0)]) | {"services": list(services), "unhealthy": [FLAKY]}
        return render(100, lambda: print_cluster(document)).rpartition("\n\n")[2]

    output = job_lines(LLM, job("worker"))
    assert all(part in output for part in ("llm", LLM["endpoint"], "worker", "gpu1", "crash-looping"))
    pin(output)
    output = job_lines(*[LLM] * (SERVICES_SHOWN_MAX + 1))
    assert output.count("llm") == SERVICES_SHOWN_MAX
    assert "gpulayer job list" in output


def test_dry_run_groups_equal_replicas_and_equal_refusals(render: Render) -> None:
    refusals = [{"node": f"gpu{n}", "code": "devices_in_use", "text": "0 of 4 GPUs free"} for n in range(1, 8)]
    refusals.append({"node": "cpu1", "code": "no_accelerators", "text": "no GPUs"})
    placed = [{"node": "gpu1", "devices": [{"uuid": uuid}], "refusals": []} for uuid in ("GPU-a", "GPU-a", "GPU-b")]
    waiting = [{"node": None, "devices": [], "refusals": refusals}] * 17
    replicas = [each | {"index": index} for index, each in enumerate(placed + waiting)]
    document = {"fits": False, "summary": "17 of 20 would wait", "replicas": replicas, "outlook": None}
    output = render(100, lambda: submission.print_dry_run(document, json=False))
    groups = [line.split()[0] for line in output.splitlines() if line.startswith("replica=")]
    assert groups == ["replica=0-1", "replica=2", "replica=3-19"]
    assert output.count("0 of 4 GPUs free") == 1
    pin(output)


def test_an_empty_node_that_accepts_no_replicas_does_not_look_full(
    render: Render, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_everywhere(monkeypatch, "gpulayer.cli.known_nodes.refresh", lambda *_: None)
    block = Block(since_utc=NOW, until_utc=NOW + 3600, reason="fan")
    stocks = [
        node_capacity(base.seen, replace(base.node, name=f"gpu{number}", **changes), ())
        for number, (base, changes) in enumerate(
            [
                (stock(0), {}),
                (stock(1), {"marks": ("cordoned",)}),
                (stock(2), {"blocks": (block,)}),
                (stock(3, "silent"), {}),
            ]
        )
    ]
    connection = responding(nodes=[node_to_json(each) for each in stocks], resources=resources_to_json(stocks))
    for command in (
        lambda: print_cluster(status(stocks)),
        lambda: node_list(connection=connection),
        lambda: resources_list(connection=connection),
    ):
        output = render(100, command)
        assert [word for word in output.split() if word.endswith("/8")] == ["8/8", "-/8", "-/8", "-/8"]
        pin("\n".join(line for line in output.splitlines() if " GPU-" not in line))


def usage_report(*rows, **fields):
    columns = ["job", "job_id", "node", "model"]
    return {
        **{"columns": columns, "rows": [dict(zip(["gpu_hours", *columns], row, strict=True)) for row in rows]},
        **{"since_utc": NOW - 86400, "until_utc": NOW, "gpu_hours": sum(row[0] for row in rows)},
        **{"gaps": [], "omitted_rows": 0, "is_exact": True, "is_complete": True},
        **fields,
    }


@pytest.mark.parametrize("count", [0, 1, 2, 3])
def test_usage_adds_up_each_gpu_model_if_that_says_more_than_its_rows(render, count):
    rows = [(30.0, "train", "j-a", "gpu1", "H100"), (20.0, "llm", "j-b", "gpu2", "A10"), (15.5, "", "", "gpu2", "A10")]
    output = render(100, lambda: usage(connection=responding(usage=usage_report(*rows[:count]))))
    assert ("35.5" in output) == (count == 3)
    pin(output)


def test_usage_fails_and_names_what_it_lacks(capsys):
    assert usage(connection=responding(usage=usage_report())) == 0
    assert capsys.readouterr().err == ""
    gap = {"since_utc": NOW - 7200, "until_utc": NOW, "reason": "not_recorded"}
    report = usage_report(gaps=[gap], omitted_rows=2, is_exact=False, is_complete=False)
    assert usage(connection=responding(usage=report)) == 1
    pin(capsys.readouterr().err)


def test_a_ranking_names_only_the_jobs_whose_results_an_earlier_release_did_not_store(capsys):
    old = {"name": "old", "gpu_hours": None, "task": None, "result": None, "missing": False}
    require_complete([old | {"gpu_hours": 0.0}, old | {"task": 0}, old | {"result": {"loss": 1}}])
    assert capsys.readouterr().err == ""
    require_complete([old])
    assert "1 job, such as old," in capsys.readouterr().err
