"""Notifications from real daemons to receivers on loopback."""

import json
from contextlib import ExitStack, closing

import pytest
from standardwebhooks import Webhook

from tests.fakes.webhook import Receiver
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

KEY = "whsec_" + "QUJD" * 8


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("notifications"), 3)
    try:
        made.start().wait_for_members(voters=3)
        made[1].client().set_secret("KEY", KEY)
        yield made
    finally:
        made.end()


@pytest.fixture
def receiver(hosts):
    def make(name, *options, status=200):
        made = stack.enter_context(closing(Receiver(status)))
        hosts[1].client().set_secret(f"URL_{name}", made.url)
        done = hosts[1].cli(
            "notification", "set", name, "--webhook-secret", f"URL_{name}", "--signing-secret", "KEY", *options
        )
        assert done.returncode == 0, done.stderr
        stack.callback(lambda: hosts.leader().client().remove_destination(name))
        return made

    with ExitStack() as stack:
        yield make


def test_events_arrive_signed_while_other_receivers_hang_or_redirect(hosts, receiver):
    node, hangs, moved = hosts[1], receiver("hangs", status=None), receiver("moved", status=307)
    ops, mine = receiver("ops"), receiver("mine", "--event", "none")
    assert node.cli("submit", "--name", "good", "--notify", "mine", "--", "true").returncode == 0
    node.batch(["false"], name="bad")
    looping = node.submit(["false"], name="loops")
    wait_for(lambda: len(ops.events()) == 2 and mine.events() and hangs.tried)
    assert [(each["kind"], each["job"]) for each in mine.events()] == [("job.succeeded", "good")]
    assert {(each["kind"], each["job"]) for each in ops.events()} == {
        ("job.failed", "bad"),
        ("job.crash_looping", "loops"),
    }
    for headers, body in ops.accepted:
        assert Webhook(KEY).verify(body, headers) == json.loads(body)
    node.cancel(looping)
    assert (
        node.cli("notification", "test", "mine").returncode,
        "307" in node.cli("notification", "test", "moved").stderr,
    ) == (0, True)
    assert "there is no destination nope" in node.cli("submit", "--notify", "nope", "--", "true").stderr
    assert "in use by notification" in node.cli("secret", "remove", "KEY").stderr
    shown = node.cli("notification", "list").stdout + node.cli("export").stdout + node.cli("events").stdout
    assert "s3cr3t" not in shown + "".join(hosts[each].log_tail(2000) for each in (1, 2, 3))
    assert moved.accepted == []


def test_the_next_leader_delivers_what_the_last_one_could_not(hosts, receiver):
    ops, old = receiver("ops", status=500), hosts.leader()
    old.batch(["false"])
    (first,) = json.loads(wait_for(lambda: ops.tried)[0][1])["events"]
    old.kill9()
    ops.status = 200
    assert wait_for(lambda: ops.events("job.failed")) == [first]
    new = hosts.leader(other_than=old)
    wait_for(lambda: new.client().destinations()[0]["pending"] == 0)
