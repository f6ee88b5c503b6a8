"""Every owner has a valid name for a notebook, and nobody else has the same."""

from hypothesis import example, given
from hypothesis import strategies as st

from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.ids import checked_name
from gpulayer.optional.notebooks.rules import notebook_name


def test_similar_owners_get_different_names():
    owners = ["Alice.B@sso", "alice.b@sso", "alice-b-sso", "alice_b_sso", "a" * 63, "a" * 64, "token:t-1", "token-t-1"]
    assert len(set(map(notebook_name, owners))) == len(owners)
    assert notebook_name("alice-b") == "notebook-alice-b"


@given(st.from_regex(OWNER_PATTERN, fullmatch=True))
@example("a" * 55)
@example("_")
def test_a_name_is_a_host_name_that_no_other_owner_can_imitate(owner):
    name = checked_name(notebook_name(owner))
    assert not name.endswith("-")
    imitator = name.removeprefix("notebook-")
    assert imitator == owner or notebook_name(imitator) != name
