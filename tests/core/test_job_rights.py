"""A job reaches only its siblings, and passes on no more than it has."""

import pytest
from msgspec.structs import replace

from gpulayer.core.job_rights import as_submitted_by, is_sibling
from gpulayer.model.errors import PermissionDenied
from tests.core.cluster.states import Cluster, batch, service, submit

HELD = {"secrets": ("A", "B"), "volumes": ("data",), "image": "busybox", "memory_limit_mib": 512, "setup": "true"}
PARENT = batch(priority=40, **HELD)


@pytest.mark.parametrize(
    ("owner", "spec", "expected"),
    [("ann", batch(), True), ("bob", batch(), False), ("ann", batch(user="ann"), False), ("ann", service(), False)],
)
def test_a_sibling_is_a_batch_with_the_same_owner_and_account(owner, spec, expected):
    own = replace(Cluster(submit(batch())).job("j-train"), owner="ann")
    assert is_sibling(own, replace(own, owner=owner, spec=spec)) == expected


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        (service(), "kind"),
        (batch(after=("j-a", "j-b:out")), "after"),
        (batch(secrets=("A", "C")), "secrets"),
        (batch(volumes=("other",)), "volumes"),
        (batch(image="alpine"), "image"),
        (batch(memory_limit_mib=256), "memory_limit_mib"),
    ],
)
def test_a_job_cannot_ask_for_what_it_lacks(spec, field):
    with pytest.raises(PermissionDenied) as refused:
        as_submitted_by(PARENT, spec, has_account=False)
    assert refused.value.field == field


@pytest.mark.parametrize("asked", [{}, {"secrets": ("B",)}, HELD | {"secrets": ()}])
@pytest.mark.parametrize(("priority", "granted"), [(90, 40), (10, 10)])
def test_a_submitted_job_inherits_the_limits_and_stores_no_secret(asked, priority, granted):
    spec = batch("next", gpus=2, after=("j-a",), priority=priority, env=(("A", "secret"), ("LR", "1")), **asked)
    expected = batch("next", gpus=2, after=("j-a",), priority=granted, env=(("LR", "1"),), needs_account=True, **HELD)
    assert as_submitted_by(PARENT, spec, has_account=True) == expected


def test_a_submitted_job_stores_no_variable_that_contains_a_secret():
    parent = replace(PARENT, env=(("URL", "db://${A}"),), env_with_secrets=("URL",))
    assert as_submitted_by(parent, batch(env=(("URL", "db://secret"),)), has_account=False).env == ()
