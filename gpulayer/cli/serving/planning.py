"""Ask a daemon for a model's plan, and wait out the refusals that end by themselves."""

import math
import time

from msgspec.structs import replace

from gpulayer.cli.serving.steps import Step, Steps
from gpulayer.client.methods.model_calls import ModelRequest
from gpulayer.client.sync import Client
from gpulayer.model.errors import Refused
lazy from gpulayer.wire.api.responses.models import ModelPlanJson

# The hub's rate limits have windows of five minutes, and a replica drains for as long.
_WAIT_SECONDS_MAX = 330.0
# The daemon itself does not ask the hub again before the time that the hub has named.
_RETRY_SECONDS = 0.5
_PASSING = ("hub_rate_limited", "job_stopping")


def planned(client: Client, request: ModelRequest, wait_seconds: float | None) -> ModelPlanJson:
    deadline = time.monotonic() + min(_WAIT_SECONDS_MAX, math.inf if wait_seconds is None else wait_seconds)
    step = Step("planning")
    with Steps(lambda: step):
        while True:
            try:
                return client.plan_model(request)
            except Refused as error:
                if error.code not in _PASSING or time.monotonic() >= deadline:
                    raise
                step = Step("waiting", error.message)
            time.sleep(_RETRY_SECONDS)


def without_update(request: ModelRequest) -> ModelRequest:
    of_update = ("update", "owner", "merge", "unset")
    return replace(request, body={key: value for key, value in request.body.items() if key not in of_update})
