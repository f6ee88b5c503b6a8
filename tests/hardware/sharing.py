"""Cases in which jobs, accounts and foreign processes meet on one GPU. They need only the driver."""

import os
import re
import subprocess
import time

import httpx

from gpulayer.runtime.accelerators.device_files import isolation_error
from gpulayer.runtime.accelerators.device_users import sees_host_pids
from tests.hardware.case import Skipped, case, wait_for
from tests.hardware.detection import READING_SECONDS_MAX, expect_doctor_to_pass
from tests.hardware.host import processes_on
from tests.hardware.node import news_in, program, running_node
from tests.hardware.trainings import expect_to_train

ACCOUNT = "nobody"
WITHOUT_VARIABLE = ("env", "-u", "CUDA_VISIBLE_DEVICES")


def _gpus_seen(node, gpus, *before):
    (news,) = news_in(node.cli("run", "--gpus", gpus, *before, *program("count")).stdout, "count")
    return news["gpus"]


@case(seconds=60)
def no_gpu(trial):
    """A job without a GPU sees none, and a job with one sees one."""
    with running_node(trial.directory, card=trial.host.free_card()) as node:
        seen = trial.figure("GPUs that CUDA sees with --gpus 0 and 1", [_gpus_seen(node, each) for each in "01"])
        trial.expect("each job sees only what it has asked for", seen == [0, 1])


@case(seconds=90)
def two_shares(trial):
    """Two jobs share a GPU, a third waits, and the metrics have the memory that nvidia-smi lists for the two."""
    card = trial.host.free_card()
    with running_node(trial.directory, card=card) as node:
        for name, gib in (("small", "1"), ("large", "2"), ("third", "1")):
            node.cli("run", "--detach", "--name", name, "--gpus", "0.5", *program("hold", gib))
        pids = [node.wait_for_news(name, "holding")["pid"] for name in ("small", "large")]
        trial.expect("the third job waits", node.replica("third")["pid"] is None)
        trial.expect("no process is foreign", not node.device()["foreign"])
        if sees_host_pids():
            listed = sum(processes_on(card).get(pid, 0) for pid in pids)
            wait_for(lambda: _charged_mib(node) == listed, READING_SECONDS_MAX)
            trial.figure("MiB in the metrics and in nvidia-smi", [_charged_mib(node), listed])
            trial.expect("the jobs are charged with their memory", _charged_mib(node) == listed)
        node.cli("job", "cancel", "small")
        node.wait_for_news("third", "holding")


def _charged_mib(node):
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(node.directory / "data/gpulayer.sock"))) as client:
        metrics = client.get("http://daemon/metrics").text
    found = re.findall(r"replica_gpu_memory_used_bytes{.*} (\S+)", metrics)
    return round(sum(map(float, found)) / 2**20)


@case(seconds=90)
def foreign_process(trial):
    """A job waits while a process from outside gpulayer holds the GPU, and starts when that has ended."""
    card = trial.host.free_card()
    if not sees_host_pids():
        raise Skipped("the host's pid namespace, as with docker run --pid=host")
    with running_node(trial.directory, card=card) as node:
        env = os.environ | {"CUDA_VISIBLE_DEVICES": card.uuid}
        foreign = subprocess.Popen(program("hold", "1"), env=env, stdout=subprocess.PIPE, text=True)
        assert news_in(foreign.stdout.readline(), "holding")
        # At once, because the daemon's last reading cannot have shown this process yet.
        node.cli("submit", "--detach", "--name", "polite", "--gpus", "1", "--", *program("hold", "1", "0"))
        named = trial.figure("the GPU's state", wait_for(lambda: node.device()["foreign"], READING_SECONDS_MAX))
        trial.expect("the foreign process is named", str(foreign.pid) in str(named))
        trial.expect("the job waits", not node.news("polite", "holding"))
        foreign.kill()
        foreign.wait()
        ended_at = time.time()
        node.cli("job", "wait", "polite")
        trial.figure("seconds until the job starts", node.replica("polite")["started_at_utc"] - ended_at)


@case(seconds=120)
def isolation(trial):
    """With gpu_isolation, a job that ignores CUDA_VISIBLE_DEVICES still reaches only its own GPU."""
    card = trial.host.free_card()
    if error := isolation_error("auto"):
        raise Skipped(f"a host that can isolate GPUs: {error}")
    with running_node(trial.directory, card=card, config="gpu_isolation = true\n") as node:
        seen = [_gpus_seen(node, each, *WITHOUT_VARIABLE) for each in "01"]
        trial.figure("GPUs that CUDA sees with --gpus 0 and 1", seen)
        trial.expect("each job reaches only what it has asked for", seen == [0, 1])
        wait_for(node.is_free)
        expect_doctor_to_pass(trial, node)
        if trial.host.has("torch"):
            expect_to_train(trial, node, card)


@case(seconds=120)
def other_account(trial):
    """A root daemon runs a job on the GPU under an account without privileges."""
    card = trial.host.free_card()
    if not trial.host.is_root:
        raise Skipped("root")
    with running_node(trial.directory, card=card, config=f'[supervision]\nrun_as = "{ACCOUNT}"\n') as node:
        commands = {"driver": program("hold", "1", "0")}
        if trial.host.has("torch"):
            commands["torch"] = program("train", "10", python=trial.host.python_with("torch"))
        for name, command in commands.items():
            node.cli("submit", "--name", name, "--gpus", "1", "--", *command)
            uid = node.wait_for_news(name, "holding" if name == "driver" else "end")["uid"]
            trial.expect(f"the job {name} does not run as root", uid != 0)


CASES = [no_gpu, two_shares, foreign_process, isolation, other_account]
