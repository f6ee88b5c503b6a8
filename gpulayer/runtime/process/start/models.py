"""Give a job with `--uses` the address of its node's gateway, and its key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replica import LOOPBACK, Reason
from gpulayer.model.jobs.used_models import KEY_VARIABLE, URL_VARIABLES

_PROXY_VARIABLES = ("http_proxy", "all_proxy")


class JobGateway(Protocol):
    async def wait_for_key(self, job: JobId) -> Reason | None:
        """Wait until the gateway accepts the job's key, or return why it does not."""

    def port_and_key(self, job: JobId) -> tuple[int, str] | None: ...


def model_variables(env: Mapping[str, str], port: int, key: str) -> dict[str, str]:
    """Return the variables that replace those in `env`."""
    found = dict.fromkeys(URL_VARIABLES, f"http://{LOOPBACK}:{port}/v1")
    found[KEY_VARIABLE] = key
    # Most clients would send even a request for loopback to the proxy, and the key with it.
    if any(name.lower() in _PROXY_VARIABLES for name in env):
        for name in ("no_proxy", "NO_PROXY"):
            exempt = env.get(name) or env.get(name.swapcase(), "")
            found[name] = exempt if exempt == "*" else f"{exempt},{LOOPBACK}".lstrip(",")
    return found
