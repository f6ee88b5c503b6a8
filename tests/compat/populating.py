"""Fill an earlier release's daemon with jobs, and compare its documents."""

from typing import Any

from tests.integration.daemon import Daemon, wait_for
from tests.integration.programs import serve, sh

# The changelog announces these.
_REMOVED_KEYS = (".results.until_utc",)
KEYED_BATCH = {"kind": "batch", "name": "keyed", "command": ["true"]}
KEY = {"Idempotency-Key": "before-the-upgrade"}


def assert_contains(new: Any, old: Any, path: str = "") -> None:
    """Assert that JSON `new` equals `old`, except for added object keys."""
    if isinstance(old, dict):
        for key, value in old.items():
            if f"{path}.{key}".endswith(_REMOVED_KEYS):
                continue
            assert key in new, f"{path}.{key} is gone"
            assert_contains(new[key], value, f"{path}.{key}")
    elif isinstance(old, list):
        assert len(new) == len(old), path
        for index, value in enumerate(old):
            assert_contains(new[index], value, f"{path}[{index}]")
    else:
        assert new == old, path


def populate(daemon: Daemon) -> None:
    """Create an updated service on an H100, a job that waits for an A100, a failed batch and a token."""
    daemon.wait_ready(daemon.submit(serve("--say", "loaded"), name="llm", gpus=1, gpu_model="H100"))
    daemon.call("POST", "/v1/jobs/llm/update", {"changes": {"env": {"MODEL": "b"}}, "min_healthy_seconds": 0})
    daemon.submit(serve(), name="waits", gpus=1, gpu_model="A100")
    daemon.wait_ended(daemon.batch(sh("echo trained; exit 3"), name="train"))
    daemon.wait_ended(daemon.call("POST", "/v1/jobs", KEYED_BATCH, headers=KEY)["id"])
    daemon.call("POST", "/v1/tokens", {"role": "read", "label": "dashboard"})
    wait_for(lambda: daemon.call("GET", "/v1/jobs/llm/history")[0]["state"] == "current")
    daemon.wait_ready("llm")
