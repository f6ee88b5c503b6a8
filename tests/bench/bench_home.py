"""Measure the web UI's home page on a cluster with many people and ended jobs, beside the latest release.

    python -m tests.bench.bench_home [--people 200] [--jobs 10000] [--turns 15] [--only now]

One daemon of each source has 8 GPUs, the ended jobs, and a waiting job for every fourth person. Chromium opens their
home pages in turn, with an empty cache, as an admin and as a user. The time is from the navigation to the frame after
the one that shows every GPU, and has nothing that is still loading.
"""

import argparse
import json
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from gpulayer.runtime import timing
from tests.accounts import UserOf
from tests.bench import beside
from tests.integration.daemon import Daemon
from tests.ui.browser import DESKTOP, address_of, chromium

GPU_COUNT = 8
CONFIG = f'[[accelerators]]\nkind = "cuda"\nmodel = "A100"\nmemory = "40GiB"\ncount = {GPU_COUNT}\n'
SHOWN = """(count) => new Promise((resolve) => {
    const isShown = () =>
        document.querySelectorAll(".map .gpu").length === count && !document.body.textContent.includes("Loading…");
    const look = () => requestAnimationFrame(isShown() ? () => resolve(performance.now()) : look);
    look();
})"""


def fill(node, people, jobs):
    """Return a token for each role. The jobs are cancelled while they wait, so that no account is needed."""
    node.batch(["sleep", "9000"], gpus=GPU_COUNT)
    users = [UserOf(node, f"student{number}") for number in range(people)]

    def submit_and_cancel(number):
        job = users[number % people].submit(["python", "train.py", "--seed", str(number)], gpus=1)
        node.call("POST", f"/v1/jobs/{job}/cancel")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(submit_and_cancel, range(jobs)))
    for user in users[::4]:
        user.submit(["python", "train.py"], gpus=1)
    return {"admin": node.call("POST", "/v1/tokens", {"role": "admin"})["token"], "user": users[0].token}


def milliseconds_to_show(browser, node, token):
    with browser.new_context(viewport=DESKTOP) as context:
        context.add_init_script(f"sessionStorage.setItem('gpulayer.token', {json.dumps(token)})")
        page = context.new_page()
        page.wait_for_timeout(1000)  # the browser's own processes are still starting and ending
        page.goto(address_of(node), wait_until="commit")
        return page.evaluate(SHOWN, GPU_COUNT)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--people", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--turns", type=int, default=15)
    beside.add_option(parser)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        pages = {}
        for source in stack.enter_context(beside.sources(options.only)):
            env = {timing.VARIABLE: "production"}
            node = Daemon(directory / source.label, config=CONFIG, command=source.command, env=env)
            stack.callback(node.end)
            for role, token in fill(node.start(), options.people, options.jobs).items():
                pages[role, source.label] = node, token
        browser = stack.enter_context(chromium())
        times = {key: [] for key in sorted(pages)}
        for _ in range(options.turns):
            for key, samples in times.items():
                samples.append(milliseconds_to_show(browser, *pages[key]))
    for (role, label), samples in times.items():
        print(f"{role}, {label}: {statistics.median(samples):.0f} ms ({min(samples):.0f} to {max(samples):.0f})")


if __name__ == "__main__":
    main()
