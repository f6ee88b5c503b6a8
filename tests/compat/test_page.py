"""The page of an upgraded node, while the leader still runs release 0.3.0."""

import pytest
from playwright.sync_api import expect

from tests.compat.release import upgrade
from tests.ui.browser import relay
from tests.ui.conftest import browser, page  # noqa: F401
from tests.ui.steps import CHAT_ENGINE, follow, last_answer, region, say

pytestmark = [pytest.mark.full, pytest.mark.parametrize("version", ["0.3.0"])]


def test_an_admin_chats_and_makes_a_key_without_the_new_operations(old_cluster, page):  # noqa: F811
    leader = old_cluster.leader()
    leader.wait_ready(leader.submit(CHAT_ENGINE, name="llm", model="org/llm", env={"NOTES": "."}))
    follower = upgrade(next(each for each in old_cluster.all if each is not leader))
    with relay(follower) as opened:
        page.goto(opened["link"])
        follow(page, "Playground")
        say(page, "Hello")
        expect(last_answer(page)).to_contain_text("Hello1 token")
        follow(page, "Models")
        expect(region(page, "Served models")).to_contain_text("org/llm")
        follow(page, "Keys")
        page.get_by_role("button", name="Create").click()
        expect(region(page, "Create a key")).to_contain_text("gpl_")
    assert old_cluster.leader() is leader
