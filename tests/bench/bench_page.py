"""Measure the web page in Chromium: `python -m tests.bench.bench_page [--turns 20] [--seconds 30]`.

It runs on three real nodes, which need root, and on a daemon that simulates 200 (crowded_daemon.py). The page is
opened through `gpulayer ui`, on the three nodes at a follower.

- first view: from the navigation, in an open tab with an empty cache, to the frame after the one that shows every GPU.
- change: from sending a cordon or uncordon request to the frame after the one that shows its result.
- CPU: of the busiest daemon with ten pages open, minus the same daemon with none, in alternating periods. Six pages
  show the overview, two a job, one a job's log and one a node.

The last line of output is JSON.
"""

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Page

from gpulayer.api.http.page import FILES
from tests.bench.bench_cluster_api import cpu_seconds, spread
from tests.integration.daemon import Daemon
from tests.ui.browser import DESKTOP, chromium, relay
from tests.ui.example_cluster import example_cluster

# Resolves with the time since the navigation and the wall-clock time, once `count` elements match and are painted.
SHOWN = """([selector, count]) => new Promise((resolve) => {
    const painted = () => requestAnimationFrame(() => resolve([performance.now() / 1000, Date.now() / 1000]));
    const look = () => document.querySelectorAll(selector).length === count ? painted() : requestAnimationFrame(look);
    look();
})"""


class Pages:
    def __init__(self, browser: Browser, opened: dict[str, str]) -> None:
        self._browser, self.url = browser, opened["url"]
        with browser.new_context() as context:
            page = context.new_page()
            page.goto(opened["link"])
            page.get_by_text("Live", exact=True).wait_for()
            self._login = context.storage_state()

    @contextmanager
    def new(self) -> Iterator[Page]:
        with self._browser.new_context(storage_state=self._login, viewport=DESKTOP) as context:
            yield context.new_page()


def first_view(pages: Pages, gpus: int, turns: int) -> dict[str, object]:
    seconds, received = [], []
    for _ in range(turns):
        with pages.new() as page:
            network = page.context.new_cdp_session(page)
            sizes: dict[str, int] = {}
            network.on(
                "Network.dataReceived",
                lambda part, sizes=sizes: sizes.update(
                    {part["requestId"]: sizes.get(part["requestId"], 0) + part["encodedDataLength"]}
                ),
            )
            network.on(
                "Network.loadingFinished",
                lambda end, sizes=sizes: sizes.update({end["requestId"]: end["encodedDataLength"]}),
            )
            network.send("Network.enable")
            page.wait_for_timeout(1500)  # the browser's own processes are still starting and ending
            page.goto(pages.url, wait_until="commit")
            seconds.append(page.evaluate(SHOWN, [".map .gpu", gpus])[0])
            page.wait_for_timeout(1100)  # Chromium reports a stream's bytes with its next part
            received.append(sum(sizes.values()))
    return {"seconds": spread(seconds), "kilobytes_received": round(max(received) / 1000)}


def change(pages: Pages, daemon: Daemon, node: str, turns: int) -> dict[str, float]:
    seconds = []
    with pages.new() as page:
        page.goto(pages.url)
        page.locator(".map").wait_for()
        for turn in range(turns):
            page.wait_for_timeout(random.uniform(0, 1500))
            is_cordon, began = turn % 2 == 0, time.time()
            daemon.call("POST", f"/v1/nodes/{node}/{'cordon' if is_cordon else 'uncordon'}")
            seconds.append(page.evaluate(SHOWN, [".map .badge", int(is_cordon)])[1] - began)
    return spread(seconds)


def cpu(pages: Pages, daemons: list[Daemon], job: str, node: str, seconds: float) -> dict[str, object]:
    def percent(page_count: int) -> list[float]:
        paths = [*[""] * 6, f"/jobs/{job}", f"/jobs/{job}", f"/jobs/{job}/logs", f"/nodes/{node}"]
        with ExitStack() as stack:
            for path in paths[:page_count]:
                page = stack.enter_context(pages.new())
                page.goto(pages.url + path)
                page.get_by_text("Live", exact=True).wait_for()
            time.sleep(3)
            before = [cpu_seconds(daemon.pid) for daemon in daemons]
            time.sleep(seconds)
            return [100 * (cpu_seconds(each.pid) - was) / seconds for each, was in zip(daemons, before, strict=True)]

    periods = [(percent(0), percent(10)) for _ in range(2)]
    added = [round(max(busy - idle for idle, busy in zip(*period, strict=True)), 1) for period in periods]
    return {"added_percent": added, "without_pages_percent": [round(max(idle), 1) for idle, _ in periods]}


def measure(browser: Browser, daemons: list[Daemon], job: str, node: str, options: argparse.Namespace) -> object:
    entry = daemons[-1]
    gpus = sum(len(each["devices"]) for each in entry.call("GET", "/v1/nodes"))
    with relay(entry) as opened:
        pages = Pages(browser, opened)
        if options.screenshot:
            with pages.new() as page:
                page.goto(pages.url)
                page.wait_for_timeout(7000)
                page.screenshot(path=options.screenshot, full_page=True)
        return {
            "first_view": first_view(pages, gpus, options.turns),
            "change": change(pages, entry, node, 2 * options.turns),
            "ten_pages": cpu(pages, daemons, job, node, options.seconds),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--only", choices=("3", "200"))
    parser.add_argument("--screenshot", type=Path, help="save the last cluster's overview")
    options = parser.parse_args()
    found: dict[str, object] = {
        "files_kilobytes": round(sum(path.stat().st_size for path in FILES.rglob("*.*")) / 1000)
    }
    with chromium() as browser:
        if options.only != "200":
            with example_cluster() as lab:
                found["3 nodes"] = measure(browser, lab.hosts.all, "llama-70b", "n3", options)
        if options.only != "3":
            with tempfile.TemporaryDirectory() as directory:
                daemon = Daemon(Path(directory), env={"PYTHONPATH": str(Path(__file__).parents[2])})
                command, daemon.command = daemon.command, [sys.executable, "-m", "tests.bench.crowded_daemon"]
                try:
                    daemon.start()
                    daemon.command = command
                    found["200 nodes"] = measure(browser, [daemon], "train-7", "n00100", options)
                finally:
                    daemon.process.kill()
    print(json.dumps(found))


if __name__ == "__main__":
    main()
