"""The nodes' configuration and the jobs of `gpulayer demo --keep`: one job for each state that is worth seeing."""

import sys

from gpulayer.client.requests import batch, service
from gpulayer.optional.demo.cluster import NODES, READY_SECONDS_MAX, Cluster
from gpulayer.optional.demo.service import SERVER

GPUS_PER_NODE = 4
CONFIG = f"""\
[devices]
exclude = ["*"]  # the demo leaves the host's real GPUs alone

[[accelerators]]
kind = "cuda"
model = "Demo GPU (not real)"
uuid = "{{node}}-demo"
memory = "80GiB"
count = {GPUS_PER_NODE}
"""

_TRAIN = """\
import itertools, random, time
for step in itertools.count(1):
    print(f"step {step} loss {0.4 + 3 / step**0.3 + random.gauss(0, 0.02):.4f}", flush=True)
    if step % 25 == 0:
        print(f"saved checkpoint {step // 25}", flush=True)
    time.sleep(2)
"""
_TRIAL = """\
import random, time
print(f"learning rate {10 ** random.uniform(-5, -2):.6f}", flush=True)
time.sleep(random.uniform(3, 30))
print(f"accuracy {random.uniform(0.7, 0.95):.3f}")
"""
_CONVERT = """\
print("loading model.safetensors", flush=True)
open("model.safetensors")
"""
_STAND_IN = """\
import json, os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ANSWER = "I am the demo's stand-in: a script with one fixed answer. To run a real model, use `gpulayer serve`."
MESSAGE = {"role": "assistant", "content": ANSWER}
USAGE = {"prompt_tokens": 0, "completion_tokens": len(ANSWER.split())}

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        streams = json.loads(self.rfile.read(int(self.headers["Content-Length"]))).get("stream")
        choice = {"index": 0, "delta" if streams else "message": MESSAGE, "finish_reason": "stop"}
        answer = json.dumps({"model": "stand-in", "choices": [choice], "usage": USAGE})
        text = f"data: {answer}\\n\\ndata: [DONE]\\n\\n" if streams else answer
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if streams else "application/json")
        self.end_headers()
        self.wfile.write(text.encode())

ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


def submit_sample_jobs(cluster: Cluster) -> str:
    """Submit the jobs, add a model and a team, and return the URL of the service."""
    client = cluster.nodes[0].client

    def command(name: str, source: str) -> list[str]:
        (script := cluster.directory / name).write_text(source)
        return [sys.executable, str(script)]

    serve = command("serve.py", SERVER)
    chat = client.submit(
        service(
            serve,
            name="chat",
            replicas=NODES,
            gpus=1,
            env={"WORK_SECONDS": "0.08"},
            check="/health",
            expose=True,
            public=True,
        )
    )
    chat.endpoints(wait=READY_SECONDS_MAX)
    client.submit(batch(command("train.py", _TRAIN), name="train", gpus=2))
    client.submit(batch(command("trial.py", _TRIAL), name="sweep", gpus=1, completions=1000, parallelism=4))
    client.submit(batch(command("convert.py", _CONVERT), name="convert"))
    # The service has a replica on every node, so no node has enough free GPUs.
    client.submit(batch(command("train.py", _TRAIN), name="pretrain", gpus=GPUS_PER_NODE, priority=10))
    chat.update(env={"WORK_SECONDS": "0.04"})
    cluster.report("jobs: chat (a service), train, sweep (an array), pretrain (waits for GPUs), convert (fails)")

    model = service(command("stand_in.py", _STAND_IN), name="stand-in", model="stand-in", shared=True)
    client.submit(model).endpoints(wait=READY_SECONDS_MAX)
    client.create_token("invoke", "sample key")
    cluster.report("model: stand-in (no real model, but a script with one fixed answer)")

    # The visitor is a member, so that the sample jobs keep running on every node.
    client.create_token("user", user="demo-colleague")
    client.set_team("vision", members=[client.whoami()["name"], "demo-colleague"], nodes=cluster.nodes[-1].name)
    cluster.report(f"team: vision (you and demo-colleague), which owns {cluster.nodes[-1].name}")
    return chat.url()
