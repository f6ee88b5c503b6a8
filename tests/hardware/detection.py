"""Cases in which gpulayer looks at the GPUs."""

import json
import shutil
import subprocess

from tests.hardware.case import case, wait_for
from tests.hardware.host import now
from tests.hardware.node import Node, program, running_node

# `top` shows the daemon's last reading, which is a few seconds old.
READING_SECONDS_MAX = 12
MEMORY_TOLERANCE_MIB = 64
BUSY_PERCENT_MIN = 50
BUSY_TOLERANCE_PERCENT = 20


@case(seconds=60)
def detect(trial):
    """`resources detect` agrees with nvidia-smi, and `doctor --gpus` records the host for the replay tests."""
    node = Node(trial.directory)
    found = json.loads(node.cli("resources", "detect", "--json").stdout)
    trial.figure("undetected", found["undetected"])
    node.cli("doctor", "--gpus", may_fail=True)  # without a daemon, it only records
    shutil.copy(node.project / "gpulayer-gpu-report.xml", trial.logs)
    assert found["devices"], f"no GPU was detected: {found['undetected']}"

    devices = {each["uuid"]: each for each in found["devices"] if each["kind"] == "cuda" and not each["parent"]}
    trial.expect("it finds the GPUs that nvidia-smi lists", set(devices) == {card.uuid for card in trial.host.cards})
    for card in trial.host.cards:
        device = devices[card.uuid]
        ours = device["model"], device["compute_capability"], found["drivers"]["nvidia"]
        theirs = card.name, card.compute_capability, card.driver
        trial.expect(f"{ours} is {theirs}", ours == theirs)
        # nvidia-smi reports no size for a GPU that shares the host's memory.
        trial.expect(f"{device['memory_mib']} MiB is {card.total_mib}", card.total_mib in (0, device["memory_mib"]))
        trial.expect(f"{card.name} is healthy, and not: {device['unhealthy']}", not device["unhealthy"])


@case(seconds=120)
def doctor(trial):
    """Every free GPU passes its self-test at the daemon's start, and then `doctor --gpus`."""
    with running_node(trial.directory, config="[devices]\nself_test = true\n") as node:
        wait_for(lambda: all(each["foreign"] or not each["unhealthy"] for each in node.view()["devices"]))
        trial.expect("a self-test has passed", "device.self_test_passed" in node.log.read_text())
        expect_doctor_to_pass(trial, node)


def expect_doctor_to_pass(trial, node):
    free = [each for each in node.view()["devices"] if each["share_free"] == 1 and not each["foreign"]]
    containers = ["--image", trial.host.image] if trial.host.image else ["--no-containers"]
    report = json.loads(node.cli("doctor", "--gpus", "--json", *containers, may_fail=True).stdout)
    passed = [each for each in report["findings"] if each["copy_bytes_per_second"] and not each["engine"]]
    problems = [each["text"] for each in report["findings"] if each["status"] != "ok"]
    trial.figure("copies from the host, GB/s", [round(each["copy_bytes_per_second"] / 1e9, 1) for each in passed])
    trial.figure("the doctor's other findings", problems)
    trial.expect("the doctor finds no error", report["errors"] == 0)
    trial.expect(f"the doctor passes {len(free)} free GPUs", len(passed) == len(free) > 0)


@case(seconds=120)
def top(trial):
    """`top` shows the utilization and the memory that nvidia-smi shows, when the GPU is idle and in a training."""
    card, python = trial.host.free_card(), trial.host.python_with("torch")
    with running_node(trial.directory, card=card) as node:
        node.cli("run", "--detach", "--name", "holder", *program("hold", "1"))
        node.wait_for_news("holder", "holding")
        ours, theirs = _readings(trial, node, card, "idle", is_busy=False)
        trial.expect("both show an idle GPU", ours["percent"] == theirs.busy_percent == 0)
        node.cancel_all()

        node.cli("run", "--detach", "--name", "train", *program("train", python=python))
        node.wait_for_news("train", "step")
        ours, theirs = _readings(trial, node, card, "training", is_busy=not trial.host.is_null_gpu)
        trial.expect_of_card(
            "both show a busy GPU",
            lambda: (
                ours["percent"] >= BUSY_PERCENT_MIN
                and abs(ours["percent"] - theirs.busy_percent) <= BUSY_TOLERANCE_PERCENT
            ),
        )
        node.cli("top")
        subprocess.run(["nvidia-smi"])


def _readings(trial, node, card, state, *, is_busy):
    def ours():
        (of_node,) = node.json("top")["gpu_use"].values()
        return of_node[card.uuid]

    def has_same_memory():
        return abs(ours()["memory_used_mib"] - now(card).used_mib) <= MEMORY_TOLERANCE_MIB

    def has_settled():
        is_as_expected = ours()["percent"] >= BUSY_PERCENT_MIN if is_busy else ours()["percent"] == 0
        return is_as_expected and has_same_memory()

    wait_for(lambda: node.json("top")["gpu_use"])
    wait_for(has_settled, READING_SECONDS_MAX)
    trial.expect(f"{state}: top shows the memory that nvidia-smi shows", has_same_memory())
    top, smi = ours(), now(card)
    trial.figure(f"{state}: percent in top and nvidia-smi", [top["percent"], smi.busy_percent])
    trial.figure(f"{state}: MiB in top and nvidia-smi", [top["memory_used_mib"], smi.used_mib])
    return top, smi


CASES = [detect, doctor, top]
