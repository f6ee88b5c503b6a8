"""Take screenshots of every view of the web page, at both widths and in both themes.

    python -m tests.ui.screenshots DIRECTORY [--seconds 75] [--stay]

Three real daemons with a fake NVIDIA driver run example jobs for `--seconds` first, so that the plots have data.
`--stay` keeps the cluster running afterwards and prints a link. docs/reference/overview.png is
overview-desktop-light.png.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import signal
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from playwright.sync_api import Page

from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve, sh
from tests.ui.browser import DESKTOP, PHONE, address_of, chromium, relay, sign_in, watched_page
from tests.ui.steps import CHAT_ENGINE, say

VIEWS = {
    "overview": "",
    "jobs": "/jobs",
    "service": "/jobs/llama-70b",
    "logs": "/jobs/finetune/logs?q=loss",
    "events": "/jobs/llama-70b/events",
    "placement": "/jobs/pretrain/placement",
    "revisions": "/jobs/llama-70b/revisions",
    "array": "/jobs/sweep",
    "failed": "/jobs/evaluate",
    "ended": "/jobs?state=ended",
    "finished": "/jobs/train",
    "finished-array": "/jobs/grid",
    "in-place": "/jobs/in-place",
    "files": "/jobs/train/files?path=out",
    "nodes": "/nodes",
    "node": "/nodes/n1",
    "cluster": "/cluster",
    "submit": "/submit",
    "notebook": "/notebook",
    "models": "/models",
    "model-starting": "/models/served/coder",
    "model-ready": "/models/served/chat",
    "playground": "/models/playground?model=org/chat",
    "keys": "/models/keys",
    "usage": "/models/usage",
}
CONSUMER_VIEWS = {"playground": "/models/playground", "keys": "/models/keys", "usage": "/models/usage"}
ANSWER = """## Reading a file

Use `pathlib`, as the [manual](https://example.com) says:

1. Make a **path**.
2. Read it.

```python
text = Path("notes.txt").read_text()
```

| method | returns |
| --- | --: |
| `read_text` | str |
"""
CALL = {"index": 0, "id": "a", "function": {"name": "get_weather", "arguments": '{"city": "Oslo"}'}}
# The mean utilization and the share of memory, by job.
LOADS = {"llama-70b": (72, 0.92), "finetune": (94, 0.7), "sweep": (55, 0.3), "notebook": (0, 0.25)}
TRAINING = 'i=0; while :; do i=$((i+1)); echo "step $i: loss $((9000 / (i + 9)))e-3, 4120 tokens/s"; sleep 0.5; done'


RESULTS = """mkdir -p out/saves; seq -f 'epoch %g: loss 0.31' 30 | tee out/metrics.csv; ln -s /data data
head -c 5000000 /dev/zero | tee model.pt > out/a-rather-long-name-for-epoch=29-step=120000-val_loss=0.31.ckpt"""


def submit_examples(hosts: Hosts) -> str:
    """Submit the jobs, and return a URL for requests."""
    first = hosts[1]
    check = {"path": "/"}
    llm = first.submit(serve(), name="llama-70b", replicas=2, gpus=4, expose=True, public=True, check=check)
    first.wait_ready(llm)
    first.call("POST", f"/v1/jobs/{llm}/update", {"changes": {"env": {"MODEL": "v2"}}, "min_healthy_seconds": 0})
    first.wait_job(llm, lambda job: job["state"] == "running" and job["revision"] == 2)
    first.batch(sh(TRAINING), name="finetune", gpus=4)
    first.submit(serve(), name="notebook", gpus=1)
    first.submit(serve(), name="embeddings", gpus=0.5, expose=True)
    first.submit(serve(), name="reranker", gpus=0.25, expose=True)
    task = "sleep $((1 + GPULAYER_INDEX % 3)); [ $GPULAYER_INDEX != 17 ]"
    first.batch(sh(task), name="sweep", gpus=1, completions=600, parallelism=3)
    first.wait_ended(first.batch(sh("echo 'FileNotFoundError: checkpoint-9000' >&2; exit 1"), name="evaluate"))
    first.wait_ended(first.batch(sh(RESULTS), name="train", gpus=1))
    first.wait_ended(first.batch(sh(RESULTS), name="grid", completions=3))
    first.wait_ended(first.batch(["ls"], name="in-place", workdir=str(first.home)))
    first.batch(sh(TRAINING), name="pretrain", gpus=8, priority=40)
    submit_models(first)
    return first.call("GET", f"/v1/jobs/{llm}/url")["url"]


def submit_models(node: Daemon) -> None:
    node.wait_ready(node.submit(CHAT_ENGINE, name="chat", model="org/chat", env={"NOTES": "."}, shared=True))
    node.submit(sh("echo Loading the weights; sleep 3600"), name="coder", model="org/coder", check={"path": "/"})
    node.cli("route", "set", "assistant", "chat", "--fallback", "http://127.0.0.1:1/v1", "--shared")
    node.cli("policy", "set", "--daily-budget", "5000", "--rpm", "60")
    node.call("POST", "/v1/tokens", {"role": "invoke", "label": "chatbot", "user": "bob", "budget_tokens": 10**6})


def make_load(hosts: Hosts, drivers: list[FakeNvml], url: str, is_over: threading.Event) -> None:
    """Make the fake GPUs report what their holders would use, and send requests."""
    while not is_over.wait(0.5):
        wave = math.sin(time.time() / 25)
        holders = {gpu["uuid"]: gpu["held_by"] for node in hosts[1].call("GET", "/v1/nodes") for gpu in node["devices"]}
        for driver in drivers:
            for gpu in driver.gpus:
                busy, memory = next((LOADS.get(each["name"], (30, 0.4)) for each in holders[gpu.uuid]), (0, 0))
                gpu.busy_percent = min(100, round(busy * (1 + 0.1 * wave + random.uniform(-0.1, 0.1))))
                gpu.used_mib = round(memory * gpu.memory_mib)
            driver.write()
        for _ in range(round(10 + 5 * wave)):
            with suppress(OSError):
                urllib.request.urlopen(url, timeout=5).close()


@contextmanager
def example_cluster() -> Iterator[Hosts]:
    with tempfile.TemporaryDirectory() as directory:
        hosts = Hosts(Path(directory), 3)
        drivers = [FakeNvml(host.home, gpus=8) for host in hosts.all]
        for host, driver in zip(hosts.all, drivers, strict=True):
            # GPUs are assigned in the order of their UUIDs.
            for gpu, uuid in zip(driver.gpus, sorted(driver.uuids), strict=True):
                gpu.uuid = uuid
            driver.write()
            host.env |= driver.env() | {"GPULAYER_CONTAINER_ENGINE": "off"}
        is_over = threading.Event()
        try:
            hosts.start()
            threading.Thread(target=make_load, args=(hosts, drivers, submit_examples(hosts), is_over)).start()
            yield hosts
        finally:
            is_over.set()
            time.sleep(1)
            hosts.end()
            for driver in drivers:
                driver.remove_locks()


def fill_in(page: Page, name: str) -> None:
    """Use a view, so that it has something to show."""
    if name == "submit":
        page.get_by_label("Command", exact=True).fill("python train.py --out $HOME/run")
        page.get_by_label("GPUs per replica").fill("4")
    elif name == "playground":
        page.get_by_label("Add an image").set_input_files(Path(__file__).parents[2] / "docs/reference/overview.png")
        page.get_by_role("button", name="Remove").wait_for()
        say(
            page,
            json.dumps([{"reasoning": "The user wants to read a file."}, {"content": ANSWER, "tool_calls": [CALL]}]),
        )
    elif name == "keys":
        page.get_by_role("button", name="Create").click()


def save(page: Page, name: str, directory: Path) -> None:
    page.wait_for_timeout(1500)
    for width, viewport in (("phone", PHONE), ("desktop", DESKTOP)):
        for theme in ("light", "dark"):
            page.set_viewport_size(viewport)
            page.emulate_media(color_scheme=theme)
            page.screenshot(path=directory / f"{name}-{width}-{theme}.png", full_page=True)


def take_screenshots(node: Daemon, link: str, url: str, directory: Path) -> None:
    with chromium() as browser:
        with watched_page(browser) as page:
            sign_in(page, node, "consumer", user="alice")
            for name, path in CONSUMER_VIEWS.items():
                page.goto(address_of(node) + path)
                fill_in(page, name)
                save(page, f"consumer-{name}", directory)
        with watched_page(browser) as page:
            page.goto(link)
            page.get_by_text("Live", exact=True).wait_for()
            for name, path in VIEWS.items():
                page.goto(url + path)
                fill_in(page, name)
                save(page, name, directory)
                if name == "keys":
                    page.get_by_role("button", name="Edit").last.click()
                    save(page, "key-edit", directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seconds", type=float, default=75)
    parser.add_argument("--stay", action="store_true")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with example_cluster() as hosts:
        time.sleep(options.seconds)
        with relay(hosts[2]) as opened:
            take_screenshots(hosts[2], opened["link"], opened["url"], options.directory)
        if options.stay:
            with relay(hosts[2]) as opened, suppress(KeyboardInterrupt):
                print(opened["link"], flush=True)
                signal.pause()


if __name__ == "__main__":
    main()
