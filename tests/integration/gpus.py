"""Helpers that query a daemon and its host about GPUs."""

from typing import Any

from tests.integration.daemon import Daemon, environment, wait_for

SLEEP = ["sleep", "1000"]


def node(daemon: Daemon) -> dict[str, Any]:
    return dict(daemon.call("GET", "/v1/nodes")[0])


def devices(daemon: Daemon) -> dict[str, dict[str, Any]]:
    return {device["uuid"]: device for device in node(daemon)["devices"]}


def wait_device(daemon: Daemon, uuid: str, what: str, **wanted: Any) -> dict[str, Any]:
    """Wait until the device's field `what` contains `text`, or is null if `text` is empty."""

    def look() -> dict[str, Any] | None:
        device = devices(daemon).get(uuid)
        if device is None:
            return None
        text = wanted["text"]
        said = device[what]
        return device if (text in said if text and said else not text and said is None) else None

    found = wait_for(look, what=lambda: f"{devices(daemon).get(uuid)}\n{daemon.log_tail()}")
    assert found is not None
    return found


def held(daemon: Daemon, job: str) -> str:
    """Return the GPU UUIDs that the job's process sees, read from /proc."""
    replica = daemon.wait_replica(job, lambda replica: replica["pid"] is not None)
    found = dict(line.split(b"=", 1) for line in environment(replica["pid"]) if b"=" in line)
    assert found[b"CUDA_DEVICE_ORDER"] == b"PCI_BUS_ID"
    return found[b"CUDA_VISIBLE_DEVICES"].decode()


def ready(daemon: Daemon, **spec: Any) -> str:
    job = daemon.submit(SLEEP, port=False, spread="any", **spec)
    daemon.wait_ready(job)
    return job
