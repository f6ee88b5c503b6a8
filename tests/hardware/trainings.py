"""Cases in which PyTorch trains, queues, is killed and fails."""

import os
import signal
import time

from gpulayer.shim import tree
from tests.hardware.case import case, wait_for
from tests.hardware.host import processes_on
from tests.hardware.node import news_in, program, running_node

STEPS = "60"
FREE_TOLERANCE_MIB = 16


def expect_to_train(trial, node, card, *options):
    """Run a short training to its end, and return its first news."""
    command = program("train", STEPS, python=trial.host.python_with("torch"))
    output = node.cli("run", *options, *command).stdout
    (start,), (end,) = news_in(output, "start"), news_in(output, "end")
    trial.expect(f"PyTorch sees only the job's GPU, and not {start['uuids']}", start["uuids"] == [card.uuid])
    trial.figure("first and last loss", [end["first_loss"], end["last_loss"]])
    trial.expect_of_card("the loss falls", lambda: end["last_loss"] < 0.9 * end["first_loss"])
    return start


@case(seconds=90)
def training(trial):
    """`run` trains with data loader workers, on the GPU that nvidia-smi and PyTorch describe."""
    card = trial.host.free_card()
    trial.host.python_with("torch")
    with running_node(trial.directory, card=card) as node:
        start = expect_to_train(trial, node, card, "--name", "train")
        trial.figure("seconds to import PyTorch", start["import_seconds"])
        trial.figure("MiB in nvidia-smi and PyTorch", [card.total_mib, start["total_mib"]])
        trial.figure("MiB of a CUDA context", start["total_mib"] - start["free_mib"] - card.used_mib)
        trial.expect(f"PyTorch's {start['name']} is {card.name}", start["name"] == card.name)
        trial.expect("the job has no warning", node.job("train")["warning_codes"] == [])
        wait_for(node.is_free)


def _two_trainings(trial, node):
    """Start `first`, which trains until it is stopped, and queue `second`. Return the pid of the first."""
    python = trial.host.python_with("torch")
    node.cli("run", "--detach", "--name", "first", *program("train", python=python))
    node.cli("run", "--detach", "--name", "second", *program("train", STEPS, python=python))
    pid = node.wait_for_news("first", "step")["pid"]
    trial.expect("the second job waits", node.replica("second")["pid"] is None)
    return pid


def _expect_all_memory_free(trial, node):
    first, second = (node.wait_for_news(name, "start")["free_mib"] for name in ("first", "second"))
    trial.figure("MiB free at the start of each job", [first, second])
    trial.expect("the second job finds all memory free", second >= first - FREE_TOLERANCE_MIB)
    node.cli("job", "wait", "second")


@case(seconds=120)
def killed_training(trial):
    """A queued training starts when the first is killed, although that one's workers hold the device files."""
    with running_node(trial.directory, card=trial.host.free_card()) as node:
        pid = _two_trainings(trial, node)
        workers = tree.children(pid)
        trial.expect("the training has workers", len(workers) >= 2)
        killed_at = time.time()
        os.kill(pid, signal.SIGKILL)
        started_at = wait_for(lambda: node.replica("second")["started_at_utc"])
        trial.figure("seconds from the kill to the next start", started_at - killed_at)
        trial.expect("the workers have ended", not any(map(tree.process_stat, workers)))
        _expect_all_memory_free(trial, node)


@case(seconds=120)
def killed_daemon(trial):
    """A training goes on while its daemon is killed and restarted, and the queue then continues."""
    card = trial.host.free_card()
    with running_node(trial.directory, card=card) as node:
        pid = _two_trainings(trial, node)
        node.kill()
        node.start()
        steps = len(node.news("first", "step"))
        wait_for(lambda: len(node.news("first", "step")) > steps + 1)
        trial.expect("the same process still trains", node.news("first", "step")[-1]["pid"] == pid)
        trial.figure("nvidia-smi lists its pid", pid in processes_on(card))
        trial.expect("the training is not taken for a foreign process", not node.device()["foreign"])
        trial.expect("the second job still waits", node.replica("second")["pid"] is None)
        node.cli("job", "cancel", "first")
        _expect_all_memory_free(trial, node)


def _expect_explained(trial, fault, hint):
    card = trial.host.free_card()
    python = trial.host.python_with("torch")
    with running_node(trial.directory, card=card) as node:
        done = node.cli("run", "--name", "faulty", *program("fail", fault, python=python), may_fail=True)
        failed_at = time.monotonic()
        # The null GPU runs no kernel, so no assertion fails there.
        expect = trial.expect_of_card if fault == "assertion" else lambda claim, holds: trial.expect(claim, holds())
        expect("the job fails", lambda: done.returncode != 0)
        expect(f"job status says '{hint}'", lambda: hint in node.cli("job", "status", "faulty").stdout)
        node.cli("run", *program("hold", "1", "0"))
        trial.figure("seconds until the next job has used the GPU", time.monotonic() - failed_at)
        trial.expect("the GPU is healthy", not node.device()["unhealthy"])
        trial.expect("no self-test has failed", "device.self_test_failed" not in node.log.read_text())


@case(seconds=90)
def out_of_memory(trial):
    """PyTorch's out-of-memory error is explained, and leaves the GPU healthy."""
    _expect_explained(trial, "memory", "use smaller batches")


@case(seconds=90)
def kernel_assertion(trial):
    """A failed assertion in a kernel is explained, and leaves the GPU healthy."""
    _expect_explained(trial, "assertion", "a kernel has failed")


CASES = [training, killed_training, killed_daemon, out_of_memory, kernel_assertion]
