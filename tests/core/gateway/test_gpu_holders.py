"""What a caller learns of the jobs that have a model's GPUs."""

import pytest

from gpulayer.core.gateway.gpu_holders import describe_holders
from gpulayer.model.serving.stand_in import StandIn
from tests.core.cluster.states import batch, service
from tests.core.sketch import claim, job, model, node, reserved, state

TRAIN = job(batch(gpus=1), "a0")
API = job(service("api", gpus=1), "a1")
BATCH = "batch work holds its GPUs"


@pytest.mark.parametrize(
    ("holders", "fields", "text"),
    [
        ([TRAIN], {}, f"{BATCH} (train)"),
        ([TRAIN, API], {}, f"{BATCH} (train and 1 more)"),
        ([API], {}, "another service holds its GPUs (api)"),
        ([TRAIN], {"owner": "bob"}, BATCH),
        ([TRAIN], {"options": {"shared": True}}, BATCH),
        ([TRAIN], {"stand_in": StandIn(since_utc=0, revision=1)}, f"{BATCH} (train)"),
        (
            [TRAIN],
            {"stand_in": StandIn(since_utc=0, revision=1, problem="no memory")},
            f"{BATCH} (train), and it cannot use a CPU: no memory",
        ),
        ([], {}, ""),
        ([TRAIN], {"gpus": 0}, ""),
        ([TRAIN], {"claims": (claim("a0"),)}, ""),
        ([TRAIN], {"on": "a1"}, ""),
    ],
)
def test_only_the_owners_own_model_names_the_owners_jobs(holders, fields, text):
    chat = model(**{"options": {"shared": False}, "replica": {}, "reservation": reserved("a01")} | fields)
    assert describe_holders(state(node("a", 2), chat, *holders), chat) == text
