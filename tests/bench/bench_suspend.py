"""Measure how NVIDIA's driver suspends a process: its GPU memory moves into host memory, and back. Needs a real GPU.

    .ci/run gpu suspension

gpulayer does not suspend processes. These are cases of the hardware suite, so their figures go into its report. No case
restores a process onto a full GPU, or uses managed memory, MPS, MIG or several ranks, because those can hang the card.
"""

import json
import multiprocessing
import os
import re
import select
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from tests.bench.suspend.driver import Driver
from tests.hardware.case import Skipped, case, wait_for
from tests.hardware.host import now, processes_on
from tests.hardware.models import make_large, model_node

SUBJECTS = Path(__file__).with_name("suspend")
NOBODY = 65534
# The copy has every allocated byte, so a trial must stay well below the host's memory.
HOST_MIB_MAX = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2**20 // 3
SILENCE_SECONDS = 2


class Subject:
    """A program of tests/bench/suspend, which answers in lines of JSON."""

    def __init__(self, process):
        self.process = process
        self.first = self.read()
        self.pid = self.first["pid"]

    def read(self, seconds=None):
        """Return None if nothing arrives in time."""
        while select.select([self.process.stdout], [], [], seconds)[0]:
            line = self.process.stdout.readline()
            assert line, f"the program has ended with status {self.process.wait()}"
            if line.startswith(b"{"):
                return json.loads(line)
        return None

    def ask(self, line="gpu", seconds=None):
        self.process.stdin.write(f"{line}\n".encode())
        return self.read(seconds)

    def has_same_data(self):
        return self.ask() == self.first


@contextmanager
def subject(trial, card, name, *arguments, launcher=(), variables=None, **options):
    command = [trial.host.python_with("torch"), *launcher, SUBJECTS / f"{name}.py", *arguments]
    env = os.environ | {"CUDA_VISIBLE_DEVICES": card.uuid} | (variables or {})
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(command, env=env, cwd=trial.directory, **pipes, **options) as process:
        try:
            yield Subject(process)
        finally:
            process.kill()


def begin(trial):
    card = trial.host.free_card()
    if trial.host.is_null_gpu:
        trial.leave_unjudged("the null GPU suspends nothing, so no figure counts")
    return card, Driver(is_null_gpu=trial.host.is_null_gpu)


def resident_mib(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 2**20


def device_files(pid):
    paths = {os.path.realpath(each) for each in Path(f"/proc/{pid}/fd").iterdir()}
    return sorted(each for each in paths if each.startswith("/dev/nvidia"))


def main_thread(pid):
    state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    wchan, syscall = (Path(f"/proc/{pid}/{name}").read_text().split()[0] for name in ("wchan", "syscall"))
    return f"state {state}, wchan {wchan}, system call {syscall}"


@case(seconds=150)
def suspend_sizes(trial):
    """Suspend and resume a process with 1, 8 and 24 GiB."""
    card, driver = begin(trial)
    for gib in (1, 8, 24):
        if (gib + 1) * 1024 > min(HOST_MIB_MAX, card.total_mib):
            trial.figure(f"{gib} GiB", "too large for this host")
            continue
        with subject(trial, card, "idle", "torch", str(gib)) as idle:
            for turn in ("first", "second"):
                held, resident = now(card).used_mib, resident_mib(idle.pid)
                found = {"held_mib": held, "seconds_out": round(driver.suspend(idle.pid), 2)}
                found |= {"left_mib": now(card).used_mib, "host_mib_added": resident_mib(idle.pid) - resident}
                found |= {"seconds_back": round(driver.resume(idle.pid), 2), "is_equal": idle.has_same_data()}
                trial.figure(f"{gib} GiB, {turn} time", found)


def _resume_after_another(trial, card, driver, idle):
    nearly_all = str((card.total_mib - now(card).used_mib) // 1024 - 2)
    with subject(trial, card, "idle", "torch", nearly_all):
        trial.figure("MiB that another process then holds", now(card).used_mib)
    wait_for(lambda: now(card).used_mib < card.total_mib / 2)
    trial.figure("seconds back", driver.resume(idle.pid))


@case(seconds=90)
def suspend_notebook(trial):
    """An idle PyTorch gives the whole GPU to another process. What does a cell do meanwhile?"""
    card, driver = begin(trial)
    with subject(trial, card, "idle", "torch", "2") as idle:
        trial.figure("seconds out", driver.suspend(idle.pid))
        trial.figure("its device files", device_files(idle.pid))
        trial.figure("NVML lists it", idle.pid in processes_on(card))
        trial.figure("its main thread, idle", main_thread(idle.pid))
        trial.figure("a cell without CUDA answers", idle.ask("cpu", SILENCE_SECONDS) is not None)
        early = idle.ask("gpu", SILENCE_SECONDS)
        trial.figure("a cell with CUDA answers", early is not None)
        trial.figure("its main thread, in that cell", main_thread(idle.pid))
        _resume_after_another(trial, card, driver, idle)
        trial.figure("the cell's answer is then right", (early or idle.read()) == idle.first)


@case(seconds=90)
def suspend_jax(trial):
    """An idle JAX gives the whole GPU to another process."""
    trial.host.python_with("jax")
    card, driver = begin(trial)
    with subject(trial, card, "idle", "jax", "2") as idle:
        trial.figure("MiB held", now(card).used_mib)
        trial.figure("seconds out", driver.suspend(idle.pid))
        trial.figure("MiB left", now(card).used_mib)
        _resume_after_another(trial, card, driver, idle)
        trial.figure("the data are equal", idle.has_same_data())


@case(seconds=90)
def suspend_signals(trial):
    """What SIGSTOP, SIGTERM and SIGINT do to a suspended process."""
    card, driver = begin(trial)
    for number in (signal.SIGTERM, signal.SIGINT):
        with subject(trial, card, "idle", "torch", "1") as idle:
            driver.suspend(idle.pid)
            if number == signal.SIGTERM:
                idle.process.send_signal(signal.SIGSTOP)
                time.sleep(1)
                idle.process.send_signal(signal.SIGCONT)
                driver.resume(idle.pid)
                trial.figure("equal data after SIGSTOP and SIGCONT", idle.has_same_data())
                driver.suspend(idle.pid)
            idle.process.send_signal(number)
            with suppress(subprocess.TimeoutExpired):
                idle.process.wait(5)
            if trial.figure(f"exit status within 5 s of {number.name}", idle.process.returncode) is None:
                driver.resume(idle.pid)
                trial.figure(f"exit status after {number.name} and a resume", idle.process.wait(10))


@case(seconds=60)
def suspend_without_root(trial):
    """A caller without root suspends a process of its own account, which is not its child."""
    card, driver = begin(trial)
    account = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}

    def call(pid):
        if account:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
        trial.figure("seconds out and back", driver.suspend(pid) + driver.resume(pid))

    with subject(trial, card, "idle", "torch", "1", **account) as idle:
        caller = multiprocessing.get_context("fork").Process(target=call, args=(idle.pid,))
        caller.start()
        caller.join()
        if trial.figure("the calls succeed", caller.exitcode == 0):
            trial.figure("the data are equal", idle.has_same_data())


def _suspend_training(trial, *arguments, **options):
    card, driver = begin(trial)
    with subject(trial, card, "training", *arguments, **options) as training:
        for turn in range(1, 4):
            time.sleep(0.2)
            found = {"held_mib": now(card).used_mib, "seconds_out": round(driver.suspend(training.pid), 2)}
            found |= {"left_mib": now(card).used_mib, "seconds_back": round(driver.resume(training.pid), 2)}
            trial.figure(f"suspension {turn}", found)
        time.sleep(0.2)
        interrupted = training.ask("0")
    with subject(trial, card, "training", *arguments, **options) as training:
        uninterrupted = training.ask(interrupted["steps"])
    trial.figure("steps", interrupted["steps"])
    trial.figure("the weights equal an uninterrupted run's", interrupted == uninterrupted)


@case(seconds=70)
def suspend_training(trial):
    """Suspend a training with data loader workers three times."""
    _suspend_training(trial)


@case(seconds=70)
def suspend_expandable(trial):
    """The same, with PyTorch's expandable segments."""
    _suspend_training(trial, variables={"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"})


@case(seconds=70)
def suspend_graphs(trial):
    """The same, with CUDA graphs."""
    _suspend_training(trial, "graphs")


@case(seconds=90)
def suspend_torchrun(trial):
    """The same, under torchrun with one rank."""
    launcher = ["-m", "torch.distributed.run", "--nproc-per-node=1", "--master-addr=127.0.0.1"]
    _suspend_training(trial, "torchrun", launcher=launcher)


class Engine:
    """A vLLM that `serve` has started, at its own port."""

    def __init__(self, node):
        began = time.monotonic()
        node.cli("serve", "./large", "--name", "large", "--env", "VLLM_SERVER_DEV_MODE=1", "--", "--enable-sleep-mode")
        self._url = f"http://{node.replica('large')['endpoint']}"
        self.log_probabilities(1)
        self.start_seconds = round(time.monotonic() - began, 2)
        self.pid = int(re.findall(r"EngineCore\S* pid=(\d+)", node.output("large"))[-1])
        self.was_warm = "Directly load" in node.output("large")

    def post(self, path, body=None):
        return httpx.post(self._url + path, json=body, timeout=None, trust_env=False).raise_for_status()

    def log_probabilities(self, tokens):
        body = {"model": "large", "prompt": list(range(100, 400)), "max_tokens": tokens, "ignore_eos": True}
        # A fresh salt keeps the prefix cache out of the comparison.
        body |= {"temperature": 0, "logprobs": 1, "cache_salt": os.urandom(16).hex()}
        return self.post("/v1/completions", body).json()["choices"][0]["logprobs"]["token_logprobs"]

    def wake(self, level):
        if level == 1:
            self.post("/wake_up")
        elif level == 2:
            self.post("/wake_up?tags=weights")
            self.post("/collective_rpc", {"method": "reload_weights"})
            self.post("/wake_up?tags=kv_cache")


# The level of vLLM's own sleep, and whether the driver then suspends the engine.
WAYS = {
    "suspended": (0, True),
    "asleep at level 1": (1, False),
    "asleep at level 2": (2, False),
    "asleep at level 1, then suspended": (1, True),
    "asleep at level 2, then suspended": (2, True),
}


@case(seconds=480)
def suspend_vllm(trial):
    """Take a vLLM with Qwen3-8B's shape off its GPU in each way, and time its next first token."""
    _, driver = begin(trial)
    with model_node(trial) as (node, card):
        make_large(trial, node, card)
        engine = Engine(node)
        if not engine.was_warm:
            node.cancel_all()
            engine = Engine(node)
        found = {"seconds_to_token": engine.start_seconds, "held_mib": now(card).used_mib}
        trial.figure("a warm start", found)
        if found["held_mib"] > HOST_MIB_MAX and not trial.host.is_null_gpu:
            raise Skipped("three times as much host memory as the model holds on the GPU")

        expected = engine.log_probabilities(24)
        trial.figure("two answers in a row are equal", engine.log_probabilities(24) == expected)
        for way, (level, suspends) in WAYS.items():
            if level == 1 and trial.host.is_null_gpu:
                continue  # vLLM copies the weights with a CUDA runtime of its own, which the null GPU cannot serve
            began = time.monotonic()
            if level:
                engine.post(f"/sleep?level={level}")
            if suspends:
                driver.suspend(engine.pid)
            found = {"seconds_out": round(time.monotonic() - began, 2), "left_mib": now(card).used_mib}
            found["host_mib"] = resident_mib(engine.pid)
            began = time.monotonic()
            if suspends:
                driver.resume(engine.pid)
            engine.wake(level)
            engine.log_probabilities(1)
            found["seconds_to_token"] = round(time.monotonic() - began, 2)
            trial.figure(way, found | {"is_equal": engine.log_probabilities(24) == expected})


CASES = [
    *(suspend_sizes, suspend_notebook, suspend_jax, suspend_signals, suspend_without_root),
    *(suspend_training, suspend_expandable, suspend_graphs, suspend_torchrun, suspend_vllm),
]
