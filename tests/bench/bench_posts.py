"""Count failed POSTs beside a failing background task, beside the release: `python -m tests.bench.bench_posts`.

    POSTs, failing tasks and chats ── n2's gateway ══ tunnels ══ n1's gateway ── FastAPI, and a model

uvicorn closes a connection when its background task raises, even if another request has that connection by then.
One client starts such a task every 0.2 s, four send small POSTs without a pause, and one chats with the model.
A POST that runs twice is counted too. This needs FastAPI and uvicorn: `pip install '.[dev-servers]'`.
"""

import argparse
import http.client
import json
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path

from tests.bench import beside
from tests.gateway.engine import CHAT
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.team import ENGINE, ENV, headers_of
from tests.integration.traffic import gateway_port

# The last release that kept reusing such a replica's connections.
POSTERS = 4
TASK_PAUSE_SECONDS = 0.2
APP = """
import asyncio
from fastapi import BackgroundTasks, FastAPI

app = FastAPI()
seen, repeated = set(), []

async def send_mail():
    await asyncio.sleep(0.01)
    raise RuntimeError("the mail server is down")

@app.post("/signup")
async def signup(tasks: BackgroundTasks):
    tasks.add_task(send_mail)

@app.post("/note")
async def note(body: dict):
    if body["id"] in seen:
        repeated.append(body["id"])
    seen.add(body["id"])

@app.get("/repeated")
async def count():
    return len(repeated)
"""


def send(port: int, headers: dict[str, str], path: str, seconds: float, pause: float = 0.0) -> Counter[int]:
    """POST over a kept connection, and count the statuses. 0 stands for a broken connection."""
    statuses = Counter[int]()
    until = time.monotonic() + seconds
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        while time.monotonic() < until:
            body = json.dumps({"id": os.urandom(8).hex(), "model": "chat", "max_tokens": 5})
            try:
                connection.request("POST", path, body, headers | {"Content-Type": "application/json"})
                response = connection.getresponse()
                response.read()
                statuses[response.status] += 1
            except OSError, http.client.HTTPException:
                statuses[0] += 1
                connection.close()
            time.sleep(pause)
    return statuses


def start_cluster(stack: ExitStack, source: beside.Source) -> tuple[int, dict[str, str]]:
    """Start both services on n1. Return the port of n2's gateway, and the headers with a key."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpulayer-bench-")))
    directory.chmod(0o755)
    (directory / "app.py").write_text(APP)
    hosts = Hosts(directory, 2)
    stack.callback(hosts.end)
    for node in hosts.all:
        node.command = source.command
    first = hosts.start()[1]
    server = f"exec {sys.executable} -m uvicorn --app-dir {directory} --no-access-log --host $HOST --port $PORT app:app"
    env = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    first.wait_ready(first.submit(["sh", "-c", server], name="app", node="n1", expose=True, env=env))
    first.wait_ready(first.submit(ENGINE, name="chat", node="n1", model=["chat"], env=ENV))
    headers = headers_of(first.call("POST", "/v1/tokens", {"role": "invoke"}))
    port = gateway_port(hosts[2])
    wait_for(lambda: request(port, "GET", "/s/app/repeated", None, headers).status == 200)
    wait_for(lambda: request(port, "POST", CHAT, {"model": "chat"}, headers).status == 200)
    return port, headers


def failed_of(statuses: Counter[int]) -> str:
    return f"{statuses.total() - statuses[200]} of {statuses.total()}"


def measure(source: beside.Source, seconds: float) -> None:
    with ExitStack() as stack:
        port, headers = start_cluster(stack, source)
        with ThreadPoolExecutor(POSTERS + 2) as clients:
            tasks = clients.submit(send, port, headers, "/s/app/signup", seconds, TASK_PAUSE_SECONDS)
            chats = clients.submit(send, port, headers, CHAT, seconds, 0.01)
            notes = [clients.submit(send, port, headers, "/s/app/note", seconds) for _ in range(POSTERS)]
        posts = sum((each.result() for each in notes), tasks.result())
        repeated = request(port, "GET", "/s/app/repeated", None, headers).json
        print(f"{source.label:10}{failed_of(posts):>20}{repeated:>12}{failed_of(chats.result()):>20}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120, help="the length of each release's run")
    beside.add_option(parser)
    options = parser.parse_args()
    if not all(map(find_spec, ("fastapi", "uvicorn"))):
        parser.error("install FastAPI and uvicorn first")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the daemons are stopped
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}, {options.seconds:g} s each")
    print(f"{'':10}{'failed POSTs':>20}{'run twice':>12}{'failed inference':>20}")
    with beside.sources(options.only) as sources:
        for source in sources:
            measure(source, options.seconds)


if __name__ == "__main__":
    main()
