"""The events of changes name the earlier values, and show each reader only what their role may see."""

import pytest

import gpulayer as gl
from tests.integration.commands import as_user
from tests.integration.local_cluster import SLEEP

pytestmark = pytest.mark.shared_daemon


def last_text(client, kind):
    return [each["text"] for each in client.events() if each["kind"] == kind][-1]


def test_a_user_sees_only_the_events_of_their_own_keys_and_secrets(daemon):
    ann = as_user(daemon, "ann")
    bob = as_user(daemon, "bob")
    key = ann.create_token("invoke", "merger-plans")
    daemon.call("POST", f"/v1/tokens/{key['id']}", {"label": "merger-talks"})
    ann.set_secret("merger", "value")
    bob.create_token("invoke", "laptop")

    assert "merger" not in str(list(bob.events()))
    assert "laptop" in last_text(bob, "token.created")
    for reader in (ann, daemon.client()):
        assert "label: merger-plans -> merger-talks" in last_text(reader, "token.changed")


def test_a_change_names_its_author_and_the_earlier_value(daemon):
    admin = gl.connect(daemon.url, daemon.call("POST", "/v1/tokens", {"role": "admin", "user": "eve"})["token"])
    for budget in (1000, 2000):
        admin.set_policy(owner="cy", limits={"tokens_per_day": budget})
    assert last_text(admin, "policy.set").endswith("[daily-budget: 1000 -> 2000] (by eve)")

    job = admin.submit(gl.service(SLEEP, name="llm", model="org/llm"))
    admin.set_route("chat", {"llm": 1}, shared=True)
    admin.set_route("chat", {"llm": 2})
    assert "[targets: llm=1 -> llm=2; shared: yes -> no]" in last_text(admin, "route.set")
    admin.remove_route("chat")
    assert "targets: llm=2 -> none" in last_text(admin, "route.removed")

    job.update(shared=True, env={"KEY": "hunter2"}, command=[*SLEEP, "hunter2"])
    assert "shared: no -> yes" in last_text(admin, "job.updated")
    assert "hunter2" not in str(list(admin.events()))
    without_values = "updating llm to revision 2; its new access applies when the update has succeeded (by eve)"
    assert last_text(as_user(daemon, "cy"), "job.updated") == without_values

    job.scale(0)
    job.cancel()
    kept = {each["kind"] for each in job.events() if each["data"].get("topic") == "services"}
    assert kept >= {"job.submitted", "job.updated", "job.parked", "job.stopping"}
