"""Run the cluster of a small lab, for screenshots and checks of every view. Its users' accounts need root.

Three real daemons have 20 GPUs of a fake NVIDIA driver, of which one is broken. The lab has 30 people, about 200 jobs,
and GPU usage for the last three months.
"""

import json
import math
import random
import threading
import time
import urllib.request
from contextlib import ExitStack, closing, contextmanager, suppress

from gpulayer.core.usage.spans import Account, Segment, Span
from gpulayer.runtime.storage import usage_db
from tests.accounts import Accounts, open_directory
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve
from tests.integration.running import Project
from tests.ui.steps import CHAT_ENGINE

NAMES = """alice bob carol dave erin frank grace heidi ivan judy ken lena mia nick olivia peggy quinn rupert sybil trent
uma victor wendy xavier yara zoe"""
STUDENTS = [*NAMES.split(), "a-student-with-a-rather-long-name"]
OTHERS = {"admin": "admin", "professor": "read", "visitor": "consumer"}
# The number, the model and the memory of each node's GPUs.
GPUS = ((8, "NVIDIA H100 80GB HBM3", 81559), (8, "NVIDIA A100-SXM4-40GB", 40960), (4, "NVIDIA A10", 23028))
# The mean utilization and the share of memory, by job.
LOADS = {"llama-70b": (72, 0.92), "finetune": (94, 0.7), "sweep": (55, 0.3), "notebook-bob": (0, 0.25)}
# The programs in the lab's shared directory.
SCRIPTS = {
    "train.sh": 'i=0; while :; do i=$((i+1)); echo "step $i: loss $((9000 / (i + 9)))e-3"; sleep 5; done',
    "trial.sh": 'printenv SCORE > "$GPULAYER_RESULT"',
    "task.sh": "[ $GPULAYER_INDEX != 7 ] && { [ $GPULAYER_INDEX -lt 20 ] || sleep 9000; }",
    "evaluate.sh": "echo 'FileNotFoundError: checkpoint-9000' >&2; exit 1",
    "app.sh": "echo \"ModuleNotFoundError: No module named 'gradio'\" >&2; exit 1",
    "engine.sh": "echo Loading the weights; sleep 9000",
    "short.sh": """mkdir -p out/saves; seq -f 'epoch %g: loss 0.31' 30 | tee out/metrics.csv; ln -s /data data
head -c 5000000 /dev/zero | tee model.pt > out/a-rather-long-name-for-epoch=29-step=120000-val_loss=0.31.ckpt""",
}
TRAINING = ["train.sh", "--epochs", "30"]
TRIAL_COUNT = 150
WAITING_COUNT = 24
DAY_SECONDS = 86400


class Lab:
    def __init__(self, hosts, scripts):
        scripts.mkdir()
        for name, source in SCRIPTS.items():
            (scripts / name).write_text(f"#!/bin/sh\n{source}\n")
            (scripts / name).chmod(0o755)
        self.path = f"{scripts}:/usr/bin:/bin"
        self.hosts = hosts
        self.node = hosts[1]
        self.tokens = {}

    def add_people(self):
        for name, role in (dict.fromkeys(STUDENTS, "user") | OTHERS).items():
            days = 4 if name in ("judy", "ken") else 120
            body = {"role": role, "user": name, "lasts_seconds": days * DAY_SECONDS}
            self.tokens[name] = self.node.call("POST", "/v1/tokens", body)["token"]
        self.node.cli("policy", "set", "--gpu-hours", "200/month", "--daily-budget", "50k", "--rpm", "60")
        self.node.cli("policy", "set", "--owner", "admin", "--gpu-hours", "unlimited")
        self.node.cli("policy", "set", "--owner", "dave", "--gpu-hours", "0.05/month")
        self.node.cli("policy", "set", "--owner", "erin", "--max-gpus", "1")
        self.node.cli("cluster", "suspend-person", "zoe")

    def call(self, owner, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.tokens[owner]}", "Content-Type": "application/json"}
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.node.url + path, content, headers, method=method)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def submit(self, owner, name, command, kind="batch", **spec):
        spec["env"] = spec.get("env", {}) | {"PATH": self.path}
        return self.call(owner, "POST", "/v1/jobs", {"kind": kind, "name": name, "command": command, **spec})["id"]


def record_past_usage(hosts):
    """Write three months into the first node's ledger, before it starts. This month agrees with the budgets."""
    rng = random.Random(1)
    now_ms = round(time.time() * 1000)
    first_of_month = now_ms // usage_db.DAY_MS - time.gmtime().tm_mday + 1
    segments = []
    for day in range(first_of_month - 92, first_of_month):
        since_ms = day * usage_db.DAY_MS
        until_ms = since_ms + usage_db.DAY_MS
        spans = []
        for rank, owner in enumerate(STUDENTS[:18], start=1):
            node = rng.randrange(len(GPUS))
            account = Account(f"j-{day}-{owner}", "train", f"n{node + 1}", GPUS[node][1], owner)
            spans.append(Span(account, since_ms, until_ms, round(rng.uniform(0, 900) / rank**0.7)))
        segments.append(Segment(since_ms, until_ms, tuple(spans)))
    segments.append(Segment(until_ms, now_ms))
    hosts[1].data_dir.mkdir(mode=0o711, exist_ok=True)
    usage_db.add(hosts[1].data_dir / usage_db.FILE_NAME, segments, now_ms)


def run_earlier_jobs(lab):
    rng = random.Random(1)
    node = lab.node
    spending = lab.submit("dave", "warm-up", ["sleep", "24"], gpus=8)
    for number in range(TRIAL_COUNT):
        owner = "alice" if number % 3 == 0 else rng.choice(STUDENTS[4:18])
        loss = 0.3 + rng.random() * (0.2 + 0.8 * math.exp(-number / 40))
        result = json.dumps({"val_loss": round(loss, 4), "accuracy": round(1 - loss / 2, 4)})
        command = ["trial.sh", "--lr", f"{rng.uniform(1e-5, 1e-3):.1e}"]
        trial = lab.submit(owner, f"trial-{number}", command, env={"SCORE": result})
        if number % 10 == 9:
            node.wait_ended(trial)
    node.wait_ended(spending)
    node.wait_ended(lab.submit("alice", "evaluate", ["evaluate.sh"]))
    node.wait_ended(lab.submit("alice", "train", ["short.sh"], gpus=1))
    node.wait_ended(lab.submit("carol", "grid", ["short.sh"], completions=3))


def run_projects(lab, directory):
    """Run a few trials from snapshots of two projects, as the daemons' own account."""
    for name, key in (("speech", "word_error_rate"), ("vision", "top1")):
        with closing(Project(lab.node, directory / name)) as project:
            for number, score in enumerate((0.61, 0.74, 0.69)):
                (project.directory / "train.sh").write_text(f"""echo '{{"{key}": {score}}}' > $GPULAYER_RESULT\n""")
                project.run("--snapshot", "--name", f"{name}-{number}", "sh", "train.sh")


def start_services(lab):
    """Return a URL for requests."""
    node = lab.node
    check = {"path": "/"}
    llm = lab.submit(
        "admin", "llama-70b", serve(), "service", replicas=2, gpus=2, expose=True, public=True, check=check
    )
    node.wait_ready(llm)
    node.call("POST", f"/v1/jobs/{llm}/update", {"changes": {"env": {"MODEL": "v2"}}, "min_healthy_seconds": 0})
    node.wait_job(llm, lambda job: job["state"] == "running" and job["revision"] == 2)
    lab.submit("admin", "embeddings", serve(), "service", gpus=0.5, expose=True)
    lab.submit("admin", "reranker", serve(), "service", gpus=0.25, expose=True)
    node.wait_ready(
        lab.submit("admin", "chat", CHAT_ENGINE, "service", model="org/chat", env={"NOTES": "."}, shared=True)
    )
    lab.submit("admin", "coder", ["engine.sh"], "service", model="org/coder", check=check)
    lab.submit("bob", "demo", ["app.sh"], "service")
    node.cli("route", "set", "assistant", "chat", "--fallback", "http://127.0.0.1:1/v1", "--shared")
    node.call("POST", "/v1/tokens", {"role": "invoke", "label": "chatbot", "user": "bob", "budget_tokens": 10**6})
    for owner in ("alice", "bob"):
        notebook = lab.call(owner, "POST", "/v1/notebook", {"gpus": 1})["id"]
        wait_for(lambda notebook=notebook: node.job(notebook)["state"] == "running", 240)
    return node.call("GET", f"/v1/jobs/{llm}/url")["url"]


def fill_the_queue(lab):
    rng = random.Random(1)
    hours = 3600
    lab.submit("alice", "finetune", TRAINING, gpus=4, timeout_seconds=6 * hours)
    lab.submit("erin", "segmentation", TRAINING, gpus=1, timeout_seconds=8 * hours)
    sweep = lab.submit("carol", "sweep", ["task.sh"], gpus=1, completions=120, parallelism=6, timeout_seconds=3 * hours)
    lab.node.wait_job(sweep, lambda job: job["tasks"]["succeeded"] == 19)
    lab.submit("alice", "pretrain", TRAINING, gpus=4, timeout_seconds=24 * hours)
    lab.submit("erin", "segmentation-large", TRAINING, gpus=1)
    lab.submit("dave", "diffusion", TRAINING, gpus=1)
    lab.submit("frank", "too-big", TRAINING, gpus=16)
    lab.submit(STUDENTS[-1], "ablation-of-the-second-attention-layer-seed-3", TRAINING, gpus=2)
    lab.submit("grace", "lr-search", TRAINING, gpus=2, completions=40)
    for number in range(WAITING_COUNT):
        lab.submit(rng.choice(STUDENTS[6:20]), f"homework-{number}", TRAINING, gpus=2)
    lab.submit("alice", "finetune-seed-2", TRAINING, gpus=2, timeout_seconds=6 * hours)


def make_load(lab, drivers, url, is_over):
    """Make the fake GPUs report what their holders would use, and send requests."""
    while not is_over.wait(3):
        wave = math.sin(time.time() / 25)
        holders = {gpu["uuid"]: gpu["held_by"] for node in lab.node.call("GET", "/v1/nodes") for gpu in node["devices"]}
        for driver in drivers:
            for gpu in driver.gpus:
                busy, memory = next((LOADS.get(each["name"], (60, 0.4)) for each in holders[gpu.uuid]), (0, 0))
                gpu.busy_percent = min(100, round(busy * (1 + 0.1 * wave + random.uniform(-0.1, 0.1))))
                gpu.used_mib = round(memory * gpu.memory_mib)
            driver.write()
        for _ in range(round(10 + 5 * wave)):
            with suppress(OSError):
                urllib.request.urlopen(url, timeout=5).close()


def fake_driver(host, count, model, memory_mib):
    driver = FakeNvml(host.home, gpus=count)
    # GPUs are assigned in the order of their UUIDs.
    for gpu, uuid in zip(driver.gpus, sorted(driver.uuids), strict=True):
        gpu.uuid = uuid
        gpu.model = model
        gpu.memory_mib = memory_mib
    driver.write()
    host.env |= driver.env() | {"GPULAYER_CONTAINER_ENGINE": "off"}
    return driver


@contextmanager
def example_cluster():
    with ExitStack() as stack:
        directory = stack.enter_context(open_directory())
        accounts = Accounts(directory / "accounts", has_own_etc=True)
        for name in STUDENTS:
            accounts.add(name)
        hosts = Hosts(directory, len(GPUS))
        drivers = [fake_driver(host, *gpus) for host, gpus in zip(hosts.all, GPUS, strict=True)]
        for host, driver in zip(hosts.all, drivers, strict=True):
            host.command = accounts.command()
            stack.callback(driver.remove_locks)
        record_past_usage(hosts)
        stack.callback(hosts.end)
        lab = Lab(hosts.start(), directory / "bin")
        lab.add_people()
        drivers[2].gpus[3].remapped = (0, 2, False, True)
        drivers[2].write()
        run_earlier_jobs(lab)
        run_projects(lab, directory)
        url = start_services(lab)
        fill_the_queue(lab)

        is_over = threading.Event()
        load = threading.Thread(target=make_load, args=(lab, drivers, url, is_over))
        load.start()
        stack.callback(load.join)
        stack.callback(is_over.set)
        yield lab
