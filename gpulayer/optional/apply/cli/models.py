"""Ask the cluster for the jobs that serve the models of a description."""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from gpulayer.client.internal import request_json
from gpulayer.client.methods.model_calls import ModelRequest
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError
from gpulayer.optional.apply.cli.files import DescribedObject, Files
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Json
lazy from gpulayer.wire.api.responses.models import ModelPlanJson


class DescribedModel(NamedTuple):
    entry: DescribedObject
    request: ModelRequest
    own: Mapping[str, Any]
    """The keys that only a model has, as they are written."""
    whose: Json
    bundle_digest: str | None

    @property
    def label(self) -> str:
        return self.entry.keys[1]

    @property
    def declaration(self) -> str:
        """The digest that recognizes an unchanged model which was stored without a record of its plan."""
        body = self.request.body
        declared = [self.own, body.get("declaration"), body.get("facts"), body["options"]]
        if "families" in body:
            declared.append(body["families"])
        return hashlib.sha256(json.dumps(declared, sort_keys=True).encode()).hexdigest()[:32]


class PlannedJob(NamedTuple):
    model: DescribedModel
    request: JobRequest
    keys: Json
    """For the service in the description, beside its `spec`."""


def planned_jobs(client: Client, files: Files, models: Sequence[DescribedModel]) -> Iterator[PlannedJob]:
    whose = {key: each.value for key, each in files.whose.items()}
    while models:  # each response has at least one plan
        try:
            body = {"set": files.set_name, "whose": whose, "models": dict(_next_batch(models))}
            plans = request_json(client, "POST", "/v1/apply/plans", body)["plans"]
        except GpulayerError as error:
            raise files.located(error) from None
        for model in (each for each in models if each.label in plans):
            plan = plans[model.label]
            keys = {"declaration": model.declaration, "plan_request": plan["plan_request"]}
            yield PlannedJob(model, model.request.job(cast("ModelPlanJson", plan)), keys)
        models = [each for each in models if each.label not in plans]


def _next_batch(models: Sequence[DescribedModel]) -> Iterator[tuple[str, Json]]:
    size = 0
    for model in models:
        document = {"request": model.request.body, "whose": model.whose, "declaration": model.declaration}
        is_first = not size
        size = size + len(json.dumps(document))
        if size > BODY_BYTES_MAX // 2 and not is_first:
            return
        yield model.label, document
