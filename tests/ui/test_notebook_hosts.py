"""The notebook's page offers only the GPUs of the hosts that its owner may use."""

import pytest
from playwright.sync_api import expect

from tests.integration.conftest import TWO_GPUS
from tests.ui.browser import sign_in

pytestmark = pytest.mark.full


@pytest.mark.parametrize(("user", "gpus", "free"), [("ann", "1", "2 of 2"), ("bob", "0", "teams' hosts: 0 of 0")])
def test_a_teams_gpus_are_offered_only_to_its_members(page, make_daemon, user, gpus, free):
    node = make_daemon(config=TWO_GPUS, name="n1").start()
    node.call("POST", "/v1/teams/vision", {"members": ["ann"], "nodes": ["n1"]})
    sign_in(page, node, "submit", "/notebook", user=user)
    expect(page.get_by_text(free)).to_be_visible()
    expect(page.get_by_role("combobox", name="GPUs", exact=True)).to_have_value(gpus)
    expect(page.get_by_role("option", name="2 GPUs")).to_have_count(int(gpus))
