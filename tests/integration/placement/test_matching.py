"""Device assignment, waiting, and the explanations of both (P3, P9)."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.conftest import ONE_GPU, DaemonMaker
from tests.integration.daemon import Daemon, get, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve, sh


def hold(daemon: Daemon, **spec: object) -> str:
    return daemon.submit(sh("sleep 1000"), port=False, **spec)


def reason_of(daemon: Daemon, job: str) -> dict[str, str]:
    return daemon.wait_job(job, lambda status: status["state"] == "waiting" and status["reason"])["reason"]


def test_a_job_whose_gpu_is_taken_waits_and_no_process_of_it_starts(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    first = daemon.submit(serve(), gpus=1, name="first")
    (endpoint,) = daemon.wait_ready(first)
    assert get(endpoint, "/env/CUDA_VISIBLE_DEVICES") == "GPU-a"
    assert get(endpoint, "/env/CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    running = daemon.runs_on_host()

    second = daemon.submit(serve(), gpus=1, name="second")
    reason = reason_of(daemon, second)
    assert reason["code"] == "no_capacity"
    assert "0 of 1 GPU free" in reason["text"]
    assert daemon.name in reason["text"]
    assert daemon.runs_on_host() == running
    assert daemon.replica(second)["pid"] is None

    daemon.cancel(first)
    (endpoint,) = daemon.wait_ready(second)
    assert get(endpoint, "/env/CUDA_VISIBLE_DEVICES") == "GPU-a"


@pytest.mark.full
def test_what_does_not_fit_is_explained_for_each_node_with_its_own_reason(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    hold(daemon, gpus=1, name="holder")
    asked = {
        "busy": ("no_capacity", {"gpus": 1}, "free"),
        "small": ("never_fits", {"gpus": 1, "gpu_memory_mib": 40 * 1024}, "24GiB"),
        "other": ("never_fits", {"gpus": 1, "gpu_model": ["H100*"]}, "A10"),
        "kind": ("never_fits", {"gpus": 1, "accelerator": "rocm"}, "rocm"),
        "many": ("never_fits", {"gpus": 2}, "1 matching GPU"),
        "labels": ("never_fits", {"labels": {"zone": "b"}}, "zone"),
        "cpus": ("never_fits", {"cpus": 5000}, "5000"),
    }
    texts = set()
    for name, (code, spec, word) in asked.items():
        job = hold(daemon, name=name, **spec)
        assert reason_of(daemon, job)["code"] == code
        explained = daemon.call("GET", f"/v1/jobs/{job}/explain")
        (refusal,) = explained["replicas"][0]["refusals"]
        assert refusal["node"] == daemon.name
        assert word in refusal["text"], refusal
        texts.add((refusal["code"], refusal["text"]))
        shown = daemon.cli("job", "explain", name)
        assert shown.returncode == 0
        assert word in shown.stdout
    assert len(texts) == len(asked)


@pytest.mark.full
def test_versions_disk_and_volumes_are_matched_and_a_volume_is_found_by_its_name(
    make_daemon: DaemonMaker, tmp_path: Path
) -> None:
    (tmp_path / "weights").mkdir()
    driver = 'compute_capability = "8.6"\ndriver = "550.54"\ncuda = "12.4"\n'
    volumes = f'[volumes]\nmodels-a = "{tmp_path}/weights"\ngone = "{tmp_path}/gone"\n[resources]\ndisk = "10GiB"\n'
    daemon = make_daemon(config=ONE_GPU + driver + volumes).start()
    asked = {"gpus": 1, "cuda": "12", "driver": ">=550,<560", "compute_capability": "8.6", "disk_mib": 6 * 1024}
    job = daemon.submit(serve(), volumes=["models-a"], **asked)
    (endpoint,) = daemon.wait_ready(job)
    assert get(endpoint, "/env/GPULAYER_VOLUME_MODELS_A") == f"{tmp_path}/weights"
    (node,) = daemon.call("GET", "/v1/nodes")
    assert (node["disk_usable_mib"], node["disk_free_mib"]) == (10 * 1024, 4 * 1024)
    assert node["volumes"] == {"models-a": f"{tmp_path}/weights"}, "a missing volume must not be offered"
    refused: dict[str, dict[str, object]] = {
        "12.4, >=12.6 needed": {"gpus": 1, "cuda": "12.6"},
        "4GiB of 10GiB disk free": {"disk_mib": 5 * 1024},
        "volume gone": {"volumes": ["gone"]},
    }
    for words, spec in refused.items():
        assert words in daemon.call("POST", "/v1/jobs?dry_run=1", {"command": ["true"], **spec})["summary"]
    shown = daemon.cli("node", "status", daemon.name).stdout
    assert "disk=4GiB/10GiB" in shown
    assert "volumes=models-a=" in shown


@pytest.mark.full
def test_shares_of_one_gpu_never_add_up_to_more_than_it(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    halves = [daemon.submit(serve(), gpus=0.5) for _ in range(2)]
    for job in halves:
        (endpoint,) = daemon.wait_ready(job)
        assert get(endpoint, "/env/CUDA_VISIBLE_DEVICES") == "GPU-a"
    third = hold(daemon, gpus=0.25)
    whole = hold(daemon, gpus=1)
    assert reason_of(daemon, third)["code"] == reason_of(daemon, whole)["code"] == "no_capacity"
    (node,) = daemon.call("GET", "/v1/nodes")
    assert node["devices"][0]["share_free"] == 0
    daemon.cancel(halves[0])
    daemon.wait_replica(third, lambda replica: replica["state"] == "ready")
    assert daemon.job(whole)["state"] == "waiting"


@pytest.mark.full
def test_a_gpu_is_free_only_when_no_process_of_its_replica_is_left(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    slow = daemon.submit(sh("trap '' TERM; while :; do sleep 0.05; done"), gpus=1, port=False, stop_grace_seconds=1.5)
    daemon.wait_replica(slow, lambda replica: replica["state"] == "ready")
    pids = daemon.runs_on_host()
    following = daemon.batch(
        [*sh('for pid in "$@"; do kill -0 $pid && exit 9; done; exit 0'), "sh", *map(str, pids)], gpus=1
    )
    daemon.cancel(slow)
    assert daemon.wait_ended(following)["state"] == "succeeded"


@pytest.mark.full
def test_replicas_go_to_different_nodes_unless_told_that_any_will_do(daemon: Daemon) -> None:
    job = hold(daemon, replicas=2, name="apart")
    status = daemon.wait_job(job, lambda status: status["replicas"][0]["state"] == "ready")
    assert status["replicas"][1]["state"] == "waiting"
    assert status["replicas"][1]["reason"]["code"] == "no_capacity"
    assert "spread" in daemon.cli("job", "explain", "apart").stdout
    together = hold(daemon, replicas=2, spread="any")
    daemon.wait_ready(together)


def test_a_dry_run_says_where_it_would_go_and_changes_nothing(daemon: Daemon) -> None:
    fits = daemon.call("POST", "/v1/jobs?dry_run=1", {"command": ["true"], "gpus": 2})
    assert fits["fits"]
    assert {device["uuid"] for device in fits["replicas"][0]["devices"]} == {"GPU-a", "GPU-b"}
    refused = daemon.call("POST", "/v1/jobs?dry_run=1", {"command": ["true"], "gpus": 3})
    assert not refused["fits"]
    assert refused["replicas"][0]["refusals"][0]["node"] == daemon.name
    assert daemon.call("GET", "/v1/jobs?state=all")["jobs"] == []
    assert daemon.cli("submit", "--dry-run", "--gpus", "1", "--", "true").returncode == 0


@pytest.mark.full
def test_a_higher_priority_is_placed_first(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    holder = hold(daemon, gpus=1)
    daemon.wait_replica(holder, lambda replica: replica["state"] == "ready")
    low = hold(daemon, gpus=1, priority=10)
    high = hold(daemon, gpus=1, priority=90)
    daemon.cancel(holder)
    daemon.wait_replica(high, lambda replica: replica["state"] == "ready")
    assert daemon.job(low)["state"] == "waiting"


@pytest.mark.full
def test_other_voters_look_over_what_the_leader_plans_and_a_placed_job_tells_what_was_weighed(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(3)
    leader = hosts.leader()

    def placed_among_all() -> str | None:
        """Return a job whose placement scored every node. A node that is suspect at that moment is skipped."""
        job = leader.submit(sh("sleep 1000"), port=False)
        leader.wait_ready(job)
        (replica,) = leader.call("GET", f"/v1/jobs/{job}/explain")["replicas"]
        return job if len(replica["choice"]["next_best"]) == 2 else None

    job = wait_for(placed_among_all)
    for node in hosts.all:
        node.call("GET", f"/v1/jobs/{job}/spec")  # responds once its log replica is current

    def counted(node: Daemon, what: str) -> float:
        line = next(
            line for line in node.request("GET", "/metrics")[1].decode().splitlines() if f'what="{what}"' in line
        )
        return float(line.split()[-1])

    others = [node for node in hosts.all if node is not leader]
    wait_for(lambda: sum(counted(node, "plans_checked") >= 1 for node in hosts.all) >= 2)
    assert [counted(node, "plans_that_differ") for node in hosts.all] == [0, 0, 0]
    (replica,) = others[0].call("GET", f"/v1/jobs/{job}/explain?stale=ok")["replicas"]
    assert len(replica["choice"]["next_best"]) == 2
    assert replica["then"] is None
    shown = others[0].cli("job", "explain", job, "--then").stdout
    assert replica["choice"]["text"] in shown
    assert "verdicts" not in shown, "the log still has the verdicts"
    assert others[1].call("GET", f"/v1/jobs/{job}/explain?then=1&stale=ok")["replicas"][0]["then"] == []
