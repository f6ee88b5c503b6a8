"""Which revisions have secrets filled into their variables."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import SubmitJob
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.secret import PLACEHOLDERS_MAX
from gpulayer.model.serving.engine_keys import admits_more_keys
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


def test_a_containers_variable_that_no_shell_can_export_keeps_its_text():
    """The shell's error would quote the secret in the job's log."""
    env = {"spring.password": "${PASSWORD}", "URL": "db://${PASSWORD}"}
    assert spec_from_json(SPEC | {"env": env, "image": "org/app:1"}).env_with_secrets == ("URL",)
    assert set(spec_from_json(SPEC | {"env": env}).env_with_secrets) == set(env)


def test_a_new_version_of_the_secret_in_an_engines_key_is_another_key():
    spec = spec_from_json(SPEC | {"command": ["vllm", "serve"], "env": {"VLLM_API_KEY": "${PASSWORD}"}})
    old, new = (replace(spec, secret_pins=(("PASSWORD", version),)) for version in (1, 2))
    assert (admits_more_keys(old, new), admits_more_keys(new, new)) == (True, False)
