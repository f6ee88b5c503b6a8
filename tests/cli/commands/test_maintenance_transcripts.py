"""The requests and the output of the commands that cordon, block, drain and remove a node, and of leave."""

from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.locations import LEFT_NAME
from gpulayer.model.reasons.checkpoints import CHECKPOINT_UNAVAILABLE, SAVING
from gpulayer.model.reasons.queue import QUEUED
from gpulayer.model.reasons.services import DRAINING
from tests.cli.commands.responses import HOUR, NO_LEADER, NOW, page, reason
from tests.cli.commands.scripted_shell import InTurn, Stream

NODE_BLOCK = {"gpu": None, "text": "blocked for 1d"}
GPU_BLOCK = {"gpu": "GPU-5f3a", "text": "blocked for 7d: fan"}
FILES = [{"path": "sandboxes/j-db.0", "name": "db.0", "reason": "its working directory"}]
GONE = Unreachable("no daemon responds", hint="start it")


def care(*left, **more):
    usual = {"id": "n-2", "name": "gpu2", "gpu": None, "marks": [], "blocks": [], "stops_at_utc": None}
    return usual | {"left": list(left)} | more


def replica(name, kind="service", waits_for=None, *, stopping=False):
    return {"name": name, "replica": 0, "kind": kind, "stopping": stopping, "waits_for": waits_for}


def replicas(count):
    return [replica(f"web{number}") for number in range(count)]


def test_a_cordon_is_set_and_lifted(shell):
    shell.run_with_json("node cordon gpu2", {"POST /nodes/gpu2/cordon": care()})
    shell.run_with_json("node uncordon gpu2", {"POST /nodes/gpu2/uncordon": care(blocks=[GPU_BLOCK])})
    shell.run("node uncordon gpu2", {"POST /nodes/gpu2/uncordon": care(blocks=[GPU_BLOCK, NODE_BLOCK])})
    shell.run_with_json("node start-services", {"POST /start-services": {"services": ["web", "llm"]}})
    shell.run("node start-services", {"POST /start-services": {"services": []}})
    shell.assert_transcript()


def test_a_block_covers_a_node_or_one_gpu_for_a_limited_time(shell):
    both = care(blocks=[NODE_BLOCK, GPU_BLOCK], marks=["blocked", "cordoned"])
    shell.script = {"POST /nodes/gpu2/block": both}
    shell.run_with_json("node block gpu2")
    shell.run(
        "node block gpu2 --gpu GPU-5 --for 7d --reason fan", {"POST /nodes/gpu2/block": both | {"gpu": "GPU-5f3a"}}
    )
    for lasts in ("0.5s", "1s", "30d", "31d"):
        shell.run(f"node block gpu2 --for {lasts} --json")
    shell.run_with_json("node unblock gpu2", {"POST /nodes/gpu2/unblock": care()})
    shell.run("node unblock gpu2 --gpu GPU-77", {"POST /nodes/gpu2/unblock": both})
    shell.assert_transcript()


def test_a_drain_says_why_each_replica_remains(shell):
    left = (
        replica("api", waits_for=reason(DRAINING.code, "3 requests are open"), stopping=True),
        replica("copied", "batch", reason(CHECKPOINT_UNAVAILABLE.code, "")),
        replica("saved", "batch", reason(SAVING.code, ""), stopping=True),
        replica("old", stopping=True),
        replica("placed", waits_for=reason(QUEUED.code, "waits for its replacement on gpu3")),
        replica("large", waits_for=reason("no_gpu", "0 of 1 GPU free on gpu1")),
        replica("web"),
        replica("train", "batch"),
    )
    shell.run("node drain gpu2", {"POST /nodes/gpu2/drain": care(*left)})
    shell.run("node drain gpu2 --deadline 1h", {"POST /nodes/gpu2/drain": care(left[-1], stops_at_utc=NOW + HOUR)})
    kept = {"name": "db", "replica": 0, "state": "kept", "node": "gpu2", "copy_command": "gpulayer job cp db.0:. db"}
    effects = [
        {"name": "db", "replica": 0, "effect": "stays_down", "text": "stops now, and stays down"},
        {"name": "train", "replica": 0, "effect": "finishes", "text": "runs to its end"},
    ]
    shell.script = {"POST /nodes/gpu2/drain": care(left[-1], effects=effects), "GET /nodes/n-2/drain": care()}
    shell.run_with_json("node drain gpu2 --wait")
    shell.run_with_json("node drain gpu2 --deadline 0s", {"POST /nodes/gpu2/drain": care(directories=[kept])})
    shell.assert_transcript()


def test_a_wait_for_a_drain_reports_changes_and_survives_an_election(shell):
    shell.script = {"POST /nodes/gpu2/drain": care(*replicas(6))}
    five = care(*replicas(5))
    shell.run("node drain gpu2 --wait", {"GET /nodes/n-2/drain": InTurn(five, five, care())})
    shell.script = {"POST /nodes/gpu2/drain": care(*replicas(1))}
    shell.run("node drain gpu2 --wait", {"GET /nodes/n-2/drain": InTurn(NO_LEADER, care())}, "a short election")
    shell.run("node drain gpu2 --wait", {"GET /nodes/n-2/drain": NO_LEADER}, "no leader returns")
    shell.assert_transcript()


def test_abandoning_replicas_needs_a_confirmation(shell):
    shell.script = {"POST /nodes/gpu2/remove": care()}
    shell.run_with_json("node remove gpu2")
    shell.run("node remove gpu2 --abandon-files", {"POST /nodes/gpu2/remove": care(files=FILES)})
    line = "node remove gpu2 --abandon-replicas"
    shell.run(f"{line} --yes")
    shell.run(line, {"GET /nodes/gpu2/drain": care()})
    shell.run(line, {"GET /nodes/gpu2/drain": care(*replicas(5))}, stdin="no\n", terminal=True)
    shell.run(line, {"GET /nodes/gpu2/drain": care(*replicas(6))}, stdin="Yes\n", terminal=True)
    shell.assert_transcript()


def test_leave_reports_its_progress_and_every_way_to_fail(shell):
    left = {"state": "left"}
    stopping = [{"state": "stopping", "left": count} for count in (2, 2, 1, 0)]
    copying = {"state": "stopping", "copying": "the checkpoint of train"}
    shell.script = {"GET /readyz": GONE, "POST /leave": Stream(left), "GET /nodes": [{"is_self": True}]}
    whole = Stream(*stopping, copying, left | {"files": FILES})
    shell.run("leave --abandon-files", {"POST /leave": whole, "GET /readyz": InTurn({}, GONE)})
    shell.run("leave", {"POST /leave": Stream(left, ConnectionResetError())}, "it exits during its response")
    shell.run("leave", {"POST /leave": Stream(copying, ConnectionResetError())}, "it exits too early")
    shell.run("leave", {"POST /leave": Stream(copying)}, "the response ends early")
    shell.run("leave", {"POST /leave": Stream(left | {"warning": "its log could not be removed"})})
    shell.run("leave", {"GET /readyz": {}}, "the daemon stays")
    (shell.directory / LEFT_NAME).touch()
    shell.run("leave", when="the daemon has kept its keys")
    shell.assert_transcript()


def test_leave_names_the_jobs_that_it_cancels(shell):
    def job(name, count=1):
        return {"id": f"j-{name}", "name": name, "replicas": count}

    own = {"id": "n-2", "name": "gpu2", "is_self": True}
    here = {"replicas": [{"job": "j-web"}, {"job": "j-train"}]}
    shell.script = {"GET /readyz": GONE, "POST /leave": Stream({"state": "left"}), "GET /nodes/n-2": here}
    shell.script["GET /jobs"] = page(job("web", 3), job("train"), job("other"))
    shell.run("leave --stop-all", {"GET /nodes": [{"is_self": False}, own]}, "with two nodes")
    shell.run("leave --stop-all", {"GET /nodes": [own]}, "on the only node")
    for count in (50, 51):
        shell.run("leave --stop-all", {"GET /nodes": [own], "GET /jobs": page(*(job(f"t{n}") for n in range(count)))})
    refusal = Refused("this node is the last voter", hint="add another")
    shell.run("leave --stop-all", {"GET /nodes": NO_LEADER, "POST /leave": refusal})
    shell.assert_transcript()
