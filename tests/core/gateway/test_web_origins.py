"""When the pages of different owners are kept apart."""

import pytest

from gpulayer.core.gateway.web_origins import claim, is_claimed_by_another, needs_separation
from gpulayer.model.serving.gateway import ExposedService


def page(owner, **fields):
    return ExposedService(job="j-1", name="web", owner=owner, **fields)


@pytest.mark.parametrize(
    ("services", "needs"),
    [
        ([page("ann"), page("bob", is_public=True)], True),
        ([page("ann"), page("bob", is_by_operator=True)], True),
        ([page("ann"), page("ann", is_by_operator=True)], False),
        ([page("ann", is_by_operator=True), page("bob", is_by_operator=True)], False),
        ([page("ann", is_public=True), page("bob", is_public=True)], False),
    ],
)
def test_only_a_sign_in_that_another_owner_could_use_needs_separation(services, needs):
    assert needs_separation(services) == needs


def test_a_claim_names_its_owner_and_depends_on_the_key():
    own = [claim(b"/s/web", "ann", key) for key in (b"first", b"second")]
    assert own[0] != own[1]
    assert not is_claimed_by_another(own, "ann")
    assert is_claimed_by_another([*own, claim(b"/s/lab", "bob", b"first")], "ann")
