"""Stream the events that the state machine has produced, to readers who may see different ones."""

import pytest

from gpulayer.core.cluster.commands import UncordonNode
from gpulayer.runtime.storage.event_store import Page
from tests.api.lab import Lab


class Feed:
    """The lab's events from now on. An offset counts them."""

    def __init__(self, lab):
        self.lab = lab
        self.first = len(lab.events)

    @property
    def written(self):
        return len(self.lab.events)

    async def flush(self):
        pass

    async def wait_for_more(self, since):
        await self.lab.changes.wait_until(lambda: self.written > since)

    async def read_page(self, after, limit, job):
        start = self.first if after is None else int(after.rpartition(".")[2])
        numbered = list(enumerate(self.lab.events, 1))[start:]
        items = [(f"log.0.{number}", event) for number, event in numbered if job in (None, event.job)][:limit]
        return Page(items=items, next=items[-1][0] if items else f"log.0.{self.written}")


@pytest.fixture
def lab():
    lab = Lab()
    lab.nodes["gpu1"].more_components["events"] = Feed(lab)
    lab.bob.quietly.post("/v1/secrets/KEY", {"value": "v"})
    lab.run(lab.alice, "train", node="gpu2")
    lab.ada.quietly.post("/v1/nodes/gpu1/cordon")
    return lab


def kinds(client, path, **options):
    return [each and each["kind"] for each in client.quietly.get(path, **options)]


def test_an_event_names_its_job_its_node_and_who_caused_it(lab, snapshot):
    lab.ada.get("/v1/events")
    assert lab.transcript == snapshot


def test_a_limit_counts_only_the_events_that_the_reader_may_see(lab):
    everything = kinds(lab.ada, "/v1/events")
    assert kinds(lab.bob, "/v1/events?limit=2") == everything[:2]
    assert kinds(lab.alice, "/v1/events?limit=1") == everything[1:2]
    assert kinds(lab.alice, "/v1/jobs/train/events") == everything[1:-1]


def test_a_reader_resumes_after_an_offset_which_precedes_that_of_a_browser(lab):
    listed = lab.ada.quietly.get("/v1/events")
    browser = {"last-event-id": listed[-2]["offset"]}
    assert lab.ada.quietly.get("/v1/events", headers=browser) == listed[-1:]
    assert lab.ada.quietly.get(f"/v1/events?after={listed[0]['offset']}", headers=browser) == listed[1:]


def test_a_follower_gets_keepalives_and_new_events_until_the_leader_changes(lab):
    last = lab.ada.quietly.get("/v1/events")[-1]["offset"]
    began_utc = lab.now_utc
    lab.after(20, lambda: lab.do(UncordonNode(node="n-gpu1")))
    lab.after(32, lambda: setattr(lab, "leader", "gpu2"))
    assert kinds(lab.ada, f"/v1/events?after={last}&follow=true") == [None, "node.uncordoned"]
    assert lab.now_utc - began_utc == 32
