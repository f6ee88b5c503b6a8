"""The demo's second part: two models take turns on one pretend GPU, as requests arrive for them."""

import sys
import time
import urllib.request
from pathlib import Path
from urllib.error import HTTPError

from gpulayer.client.requests import service
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError
from gpulayer.optional.demo.cluster import READY_SECONDS_MAX, Cluster, wait_for

ONE_GPU = """\
[devices]
exclude = ["*"]  # the demo leaves the host's real GPUs alone

[[accelerators]]
kind = "cuda"
model = "Demo GPU (not real)"
uuid = "{node}-demo"
memory = "24GiB"
count = 1
"""
CANCEL_SECONDS_MAX = 60.0


def show_yielding(cluster: Cluster, script: Path) -> None:
    node = cluster.nodes[-1]
    cluster.report(f"{node.name} has one pretend GPU; submitting chat and coder with --gpus 1 --min-replicas 0")
    jobs: list[Job] = []
    for name in ("chat", "coder"):
        request = service(
            [sys.executable, str(script)],
            name=name,
            gpus=1,
            node=node.name,
            expose=True,
            public=True,
            min_replicas=0,
            max_replicas=1,
        )
        jobs.append(node.client.submit(request))
        _request(cluster, jobs[-1])
    _request(cluster, jobs[0])
    for job in jobs:
        for event in job.events():
            if event["kind"] == "replica.yielded":
                cluster.report(f"gpulayer job events {job.name}: {event['text']}")
        job.cancel(wait=CANCEL_SECONDS_MAX)


def _request(cluster: Cluster, job: Job) -> None:
    url = job.url()
    began = time.monotonic()

    def is_served() -> bool:
        try:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=READY_SECONDS_MAX).close()
        except OSError as error:
            if isinstance(error, HTTPError) and error.code == 404:
                return False  # the gateway learns of a new service a moment after the submit
            raise GpulayerError(f"the request to {job.name} failed: {error}", hint="report this as a bug") from error
        return True

    wait_for(is_served, f"the gateway to know {job.name}")
    cluster.report(f"a request to {job.name} was held until it had the GPU, and took {time.monotonic() - began:.2f}s")
