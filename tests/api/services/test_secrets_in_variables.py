"""Which revisions have secrets filled into their variables."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.secret import PLACEHOLDERS_MAX
from gpulayer.wire.api.job_spec import spec_from_json
from tests.api.lab import Lab

SPEC = {"command": ["api"], "secrets": ["PASSWORD"], "env": {"URL": "db://${PASSWORD}", "TEXT": "${OTHER}"}}


@pytest.fixture
def lab():
    """It has the service api, as 0.10.0 has stored it."""
    lab = Lab(1)
    lab.alice.post("/v1/secrets/PASSWORD", {"value": "x"})
    spec = replace(spec_from_json(SPEC | {"name": "api", "kind": "service"}), env_with_secrets=())
    spec = replace(spec, requirements=replace(spec.requirements, user="alice"))
    lab.do(SubmitJob(job="j-api", spec=spec, owner="alice"))
    return lab


def revision_of(lab):
    return lab.job("api").revision, lab.job("api").spec.env_with_secrets


def test_an_old_revision_keeps_its_text_while_its_variables_stay(lab):
    lab.alice.post("/v1/apply", {"set": "app", "description": {"services": {"api": {"spec": SPEC}}}})
    assert revision_of(lab) == (1, ()), lab.transcript
    lab.alice.post("/v1/jobs/api/update", {"changes": {"priority": 40}})
    assert revision_of(lab) == (2, ()), lab.transcript


@pytest.mark.parametrize("update", [{"changes": {"env": {"MORE": "1"}}}, {"changes": {}, "renew": True}])
def test_new_variables_or_a_renewal_fill_in_the_secret_until_a_rollback(lab, update):
    lab.alice.post("/v1/jobs/api/update", update)
    assert revision_of(lab) == (2, ("URL",)), lab.transcript
    lab.alice.post("/v1/jobs/api/rollback", {"to": 1})
    assert revision_of(lab) == (3, ()), lab.transcript


def test_the_number_of_placeholders_is_bounded():
    spec_from_json(SPEC | {"env": {"A": "${PASSWORD}" * PLACEHOLDERS_MAX, "B": "${OTHER}"}})
    with pytest.raises(InvalidRequest, match="too many"):
        spec_from_json(SPEC | {"env": {"A": "${PASSWORD}" * PLACEHOLDERS_MAX, "B": "${PASSWORD}"}})
