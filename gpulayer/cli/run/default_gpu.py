"""Decide whether `run --uses` must do without the GPU that it gives a job by default."""

from collections.abc import Sequence
from contextlib import suppress

from gpulayer.client.internal import transport_of
from gpulayer.client.run import origin
from gpulayer.client.run.origin import Run
from gpulayer.client.sync import Client
from gpulayer.model.errors import InvalidRequest, NotFound, Refused
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.origins import SurveyedNode


def models_need_the_gpu(client: Client, with_gpu: Run, without_gpu: Run, nodes: Sequence[SurveyedNode]) -> bool:
    if _is_refused_for_its_models(client, with_gpu, nodes):
        return not _is_refused_for_its_models(client, without_gpu, nodes)
    # A model that waits for its training has no size yet. It will probably need a GPU, and the job would wait for ever.
    models = _models_of(client, with_gpu)
    if not any(model.get("pending_weights") for model in models):
        return False
    return sum(gpus["all"] for gpus in client.status()["gpus"]) <= len(models)


def _models_of(client: Client, run: Run) -> list[JobStatusJson]:
    found = {}
    for name in run.request.spec.uses:
        with suppress(NotFound, InvalidRequest):  # the submit reports that
            status = client.job(name).status()
            if status["gateway"] and status["gateway"]["models"]:
                found[status["id"]] = status
    return list(found.values())


def _is_refused_for_its_models(client: Client, run: Run, nodes: Sequence[SurveyedNode]) -> bool:
    try:
        origin.dry_run(transport_of(client), run, nodes)
    except (NotFound, Refused) as error:
        return error.field == "uses"
    return False
