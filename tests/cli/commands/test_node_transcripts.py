"""The output of node list, node status, status and resources list."""

from gpulayer.model.jobs.limits import REPLICAS_MAX
from gpulayer.wire.api.nodes import node_status, node_to_json, resources_to_json
from tests.cli.commands import status_documents
from tests.cli.commands.responses import HOUR, NOW, listed, reason, status
from tests.cli.commands.status_documents import stock

USUAL = node_to_json(stock(1))


def gpu(index, **more):
    return USUAL["devices"][index] | {"index": index} | more


def node(name, **more):
    return USUAL | {"name": name, "devices": [gpu(0)], "gpulayer_version": "0.8.0", "supported_level": 8} | more


def cluster(*nodes, **more):
    return {"GET /status": status_documents.status([]) | {"nodes": list(nodes), "jobs": {}} | more}


def test_the_node_list_explains_every_problem(shell):
    other = {"is_self": False, "record": "current"}
    blocks = [{"gpu": None, "text": "blocked for 1d"}, {"gpu": "GPU-1", "text": "blocked for 1h"}]
    nodes = [
        node("good", devices=[gpu(0, share_free=0.5), gpu(1)], undetected=["irrelevant"], record="none"),
        node("cpu", devices=[gpu(0, kind="cpu")], address="", gpulayer_version=None, supported_level=None, **other),
        node("isolated", conditions=["isolated"]),
        node("full", conditions=["disk_low"]),
        node("blocked", marks=["blocked"], blocks=blocks),
        node("silent", state="silent", age_seconds=0.2, reason="no response", is_self=False, record="none"),
        node("off", state="dead", conditions=["shut_down"], marks=["lost", "cordoned"]),
        node("joins", is_self=False, record="none"),
        node("back", is_self=False, record="earlier"),
        node("broken", devices=[gpu(0, unhealthy="Xid 79"), gpu(1, unhealthy="ECC") | {"index": None}]),
        node("driver", gpu_detect="error", undetected=["NVML failed"], gateway={"problems": ["its port is in use"]}),
    ]
    shell.run_with_json("node list", {"GET /nodes": nodes})
    shell.assert_transcript()


def test_a_nodes_status_shows_only_what_it_has(shell):
    plain = node_status(stock(1)) | node("gpu1", devices=[], address="")
    shell.run_with_json("node status gpu1", {"GET /nodes/gpu1": plain})
    holders = [{"name": "web", "replica": 0, "share": 0.5}, {"name": "web", "replica": 1, "share": 0.25}]
    devices = [
        gpu(0, held_by=holders, share_free=0.25),
        gpu(1, held_by=[holders[0] | {"share": 1}], reserved_for=[{"name": "big"}, {"name": "big"}], share_free=0),
        gpu(2, blocked="for 1h", unhealthy="Xid 79", foreign="pid 7 of bob"),
        gpu(3, uuid="MIG-0123456789abcdef", parent="GPU-1"),
        gpu(4, uuid="GPU-8f2a6c1e-aaaa-1111") | {"index": 5},
        gpu(5, uuid="GPU-8f2a6c1e-bbbb-2222"),
    ]
    ready = {"name": "web", "replica": 0, "state": "ready", "endpoint": "10.0.0.7:20000", "restarts": 2, "reason": None}
    ready["devices"] = [{"share": 0.5}, {"share": 1}]
    waiting = ready | {"state": "starting", "endpoint": None, "devices": [], "reason": reason("loading", "it loads")}
    whole = plain | {
        "is_self": False,
        "record": "current",
        "age_seconds": 2.4,
        "epoch": 3,
        "voter": True,
        "address": "10.0.0.7",
        "api": "10.0.0.7:7450",
        "peer_address": "10.0.0.7:7451",
        "warnings": ["its clock is 3s ahead"],
        "gateway": {"url": "https://10.0.0.7:7480", "domain": "gpu.example.org", "problems": []},
        "load": {"cpu_percent": 10, "memory_percent": 20, "disk_percent": 30},
        "numa": [{"id": 0, "cpus": "0-63", "memory_mib": 1024}],
        "drivers": {"nvidia": "570.1"},
        "labels": {"rack": "a", "team": "ml"},
        "volumes": {"data": "/mnt/data"},
        "software": {"vllm": "0.11", "uv": ""},
        "containers": {"engine": "podman", "version": "5.0", "error": None},
        "disks": [
            {
                "name": "data",
                "total_mib": 4096,
                "free_mib": 1024,
                "parts": [{"name": "weights", "used_mib": 2048, "freeable_mib": 512}],
            }
        ],
        "devices": devices,
        "replicas": [ready, waiting],
    }
    shell.run("node status gpu1", {"GET /nodes/gpu1": whole})
    shell.run("node status gpu1", {"GET /nodes/gpu1": plain | {"state": "silent", "devices": [gpu(0)]}})
    shell.assert_transcript()


def test_the_cluster_status_names_each_job_once(shell):
    web = listed(status("a running service"), endpoint="10.0.0.1:20000")
    no_gpu = reason("no_gpu", "no GPU is free")
    queued = [
        {"id": "j-big", "name": "big", "reason": no_gpu, "expected_start_utc": NOW + HOUR},
        {"id": "j-new", "name": "new", "reason": None},
    ]
    sick = web | {"state": "degraded", "ready": 0}
    unhealthy = [sick | {"id": "j-big"}, sick | {"name": "api", "reason": no_gpu}, sick | {"crash_looping": True}]
    services = [web, web | {"name": "llm", "state": "idle", "replicas": 0}]
    jobs = {"running": 2, "failed": 0, "waiting": 2}
    shell.run_with_json("status", cluster(jobs=jobs, queued=queued, unhealthy=unhealthy, services=services))
    for count in (10, 11):
        shell.run("status", cluster(services=[web] * count, gateway_url="https://10.0.0.1:7480"))
    shell.run("status", cluster(log_unknown="no leader", jobs=jobs, queued=queued, leader=None, cluster_id=""))
    shell.run("status", cluster(log_unknown="no leader"))
    shell.assert_transcript()


def test_the_cluster_status_says_each_problem_once(shell):
    def problems(count):
        return [{"text": f"gpu{number}: its port is in use", "hint": "free it"} for number in range(count)]

    in_use = {"problems": ["its port is in use"]}
    nodes = (node("gpu0", gateway=in_use), node("gpu5", gateway=in_use), node("n1", reason="it is slow"))
    shell.run("status", cluster(*nodes, problems=problems(6), warnings=["it is slow"]))
    own = {"text": "n1: its disk is full", "hint": "free it"}
    shell.run("status", cluster(problems=[*problems(5), own], warnings=["its disk is full; free it"]))
    shell.assert_transcript()


def test_a_large_cluster_shows_only_its_troubled_nodes(shell):
    counts = {"model": "H100", "free": 1.5, "all": 12, "reserved": 0, "away": 0}
    good = [node(f"gpu{number}") for number in range(12)]
    shell.run("status", cluster(*good, gpus=[counts]))
    troubled = [node("a", state="dead"), node("b", marks=["cordoned"]), node("c", conditions=["isolated"])]
    troubled += [node(f"d{number}", reason="it is slow") for number in range(8)]
    by_state = {"alive": 22, "dead": 1}
    shell.run("status", cluster(*good, *troubled, nodes_by_state=by_state, gpus=[counts | {"away": 1}]))
    shell.run("status", cluster(*good, node("e"), nodes_by_state={"alive": 13}, gpus=[counts | {"reserved": 2}]))
    shell.assert_transcript()


def test_the_capacity_says_why_gpus_are_not_idle(shell):
    found = resources_to_json([stock(1), stock(2, "dead")])
    shell.run_with_json("resources list", {"GET /resources": found})
    (model,) = found["models"]
    taken = {"held": 1, "reserved": 2, "foreign": 3, "blocked": 4, "unhealthy": 5, "away": 0, "share_open": 0.5}
    models = [model | taken | {"idle": 0, "largest_idle_on_one_node": 0, "node": None}, model | {"away": 0}]
    usual = found["nodes"][0]
    nodes = [
        usual | {"name": "a", "drivers": {"cuda": "12.8", "nvidia": "570.1", "amd": "6.1"}, "gpus_reserved": 2},
        usual | {"name": "b", "drivers": {"amd": "6.1"}, "marks": ["cordoned"], "volumes": ["data", "models"]},
        usual | {"name": "c", "state": "suspect", "gpu_detect": "error", "undetected": ["NVML failed"]},
        usual | {"name": "d", "gpus": 0, "gpu_detect": "none", "undetected": ["irrelevant"]},
    ]
    shell.run("resources list", {"GET /resources": {"models": models, "nodes": nodes, "away": []}})
    away = [found["away"][0] | {"gpus": 0, "reason": None}]
    shell.run("resources list", {"GET /resources": {"models": [], "nodes": [], "away": away}})
    shell.run("resources list --gpu-model H100")
    shell.run("resources list --file job.toml")
    shell.assert_transcript()


def test_fits_counts_replicas_or_groups(shell):
    def fits(total, *counts):
        nodes = [{"node": f"gpu{number}", "replicas": count, "refusal": None} for number, count in enumerate(counts)]
        for each in (each for each in nodes if not each["replicas"]):
            each["refusal"] = {"node": each["node"], "code": "no_gpu", "text": "0 of 8 GPUs free"}
        return {"POST /resources/fits": {"replicas": total, "nodes": nodes}}

    shell.run_with_json("resources list --fits --gpus 2 --spread any", fits(3, 2, 1, 0))
    shell.run("resources list --fits --spread node", fits(1, 1))
    shell.run("resources list --fits --spread node", fits(0, 0))
    shell.run("resources list --fits --spread any", fits(REPLICAS_MAX, REPLICAS_MAX, 5))
    shell.run("resources list --fits --gpus 1 --nodes 2", fits(4, 1, 1, 1, 1))
    shell.run("resources list --fits --gpus 1 --nodes 2", fits(3, 1, 1, 1, 1), "a quota allows 3")
    racks = {"GET /nodes": [{"name": f"gpu{number}", "labels": {"rack": rack}} for number, rack in enumerate("aaab")]}
    shell.run("resources list --fits --gpus 1 --nodes 2 --same rack", fits(4, 1, 1, 1, 1) | racks)
    (shell.directory / "job.toml").write_text('command = ["train"]\nname = "mine"\ngpus = 4\npriority = 9\n')
    shell.run("resources list --fits --file job.toml --gpus 1", fits(0))
    shell.assert_transcript()
