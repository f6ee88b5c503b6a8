"""Which job JOB:PATH means, who may read it, and when its files may be taken."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.jobs.dependencies import pending_for
from gpulayer.core.weights.job_sources import obstacle_to_weights, resolve_model, resolve_sources
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import GpulayerError
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Autoscaling, Measurements, StartFailure
from tests.core.cluster.states import batch, failed, service
from tests.core.sketch import ENDED, job, model, state, user

CLUSTER = state(
    job(batch(user="ann"), number=7, **ENDED),
    job(batch("sweep", completions=5, user="ann")),
    job(batch("broken", user="ann"), **ENDED | {"outcome": failed()}),
    job(batch("secret", user="bob"), owner="bob"),
    job(service(user="ann")),
)
AWAITING = service(weights=("job://j-train/out",))


@pytest.mark.parametrize(
    ("name", "id"), [("train", "j-train"), ("j-train", "j-train"), ("7", "j-train"), ("sweep.4", "j-sweep.4")]
)
def test_a_job_is_found_by_its_name_id_or_number(name, id):
    spec = service(weights=(f"job://{name}/out", "env://vllm==1.0"))
    assert resolve_sources(CLUSTER, spec, "ann").requirements.weights == (f"job://{id}/out", "env://vllm==1.0")


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("j-tra", "no job is named"),
        ("secret", "its own jobs only"),
        ("web", "is a service"),
        ("sweep", "as in sweep.0:"),
        ("sweep.5", "no replica or task 5"),
        ("broken", "broken failed"),
    ],
)
def test_a_refusal_names_the_cause(name, error):
    with pytest.raises(GpulayerError) as raised:
        resolve_sources(CLUSTER, service(weights=(f"job://{name}/out",), user="ann"), "ann")
    assert error in f"{raised.value.message} {raised.value.hint}"


def test_only_an_own_batch_makes_a_name_of_ollama_ambiguous():
    own = state(job(batch("qwen3")))
    with pytest.raises(GpulayerError, match="is both"):
        resolve_model(own, "qwen3:8b", Principal(owner="ann"))
    assert resolve_model(own, "qwen3:8b", Principal(owner="ann"), may_clash=True) == "qwen3:8b"
    assert resolve_model(own, "qwen3:8b", Principal(owner="bob")) == "qwen3:8b"
    assert resolve_model(state(job(service("qwen3"))), "qwen3:8b", Principal(owner="ann")) == "qwen3:8b"
    assert resolve_model(own, "org/model", Principal(owner="ann")) == "org/model"


@pytest.mark.parametrize(
    ("source", "code", "text"),
    [
        (job(batch()), "dependency", "waiting for train"),
        (job(batch("other")), "dependency_failed", "the job j-train has been removed"),
        (job(batch(), outcome=replace(failed(), result="lost")), "dependency_failed", "train was lost"),
    ],
)
def test_only_the_files_of_a_success_are_taken(source, code, text):
    why = obstacle_to_weights(state(source), model(pending=pending_for(CLUSTER, AWAITING, 2)))
    assert (why.code, why.text[: len(text)]) == (code, text)


@pytest.mark.parametrize(("start_seconds", "on", "waits"), [(None, "", False), (9, "", True), (None, "a0", True)])
def test_an_update_does_not_wait_for_a_job_whose_model_has_never_worked(start_seconds, on, waits):
    failure = StartFailure(reason=Reason(code="exit_nonzero"), revision=1, attempts=1, at_utc=0)
    history = Autoscaling(measured=Measurements(start_seconds=start_seconds), failed_start=failure)
    chat = model(pending=pending_for(CLUSTER, AWAITING, 2), autoscaling=history)
    assert bool(obstacle_to_weights(state(job(batch(), **ENDED), chat, user("eval", "chat", on=on)), chat)) == waits
