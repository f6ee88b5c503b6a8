"""Report the tokens that keys have used, and the gateways' recent requests."""

from types import SimpleNamespace

from gpulayer.core.cluster.commands import CountTokens
from gpulayer.model.access.keys import Batch
from gpulayer.model.serving.request_record import RequestRecord
from tests.api.lab import DAY, HOUR, START_UTC, Lab


class Ledger:
    """Every job has held one GPU for three hours."""

    def __init__(self, lab):
        self.lab = lab

    async def totals(self, window, fields, now_ms):
        return SimpleNamespace(milli_ms={(id,): 1000 * 3 * HOUR * 1000 for id in self.lab.state.jobs})


def with_usage():
    lab = Lab(1)
    lab.nodes["gpu1"].more_components["usage"] = Ledger(lab)
    llm = lab.serve(lab.sam, "llm", expose=True, model=["qwen"], shared=True)
    for number, (client, counts) in enumerate(((lab.alice, (2, 100, 40, 100, 1)), (lab.carl, (5, 300, 0, 100, 0))), 1):
        key = client.quietly.post("/v1/tokens", {"role": "invoke", "label": f"app of {client.name}"})["id"]
        lab.do(CountTokens(batches=(Batch("worker", number, {(key, client.name, "qwen", llm): counts}),)))
        lab.wait(2 * HOUR)
    return lab


def test_tokens_are_grouped_as_asked_and_share_the_gpu_time_of_their_model(snapshot):
    lab = with_usage()
    lab.ada.get("/v1/usage/tokens")
    for by in ("model", "hour", "day,hour,day", "day"):
        lab.ada.get(f"/v1/usage/tokens?by={by}", only=("columns", "rows"))
    lab.ada.get(f"/v1/usage/tokens?since_utc={START_UTC + 1.5 * HOUR}&until_utc={START_UTC + DAY}")
    lab.ada.get(f"/v1/usage/tokens?since_utc={START_UTC - DAY}&until_utc={START_UTC - 0.5 * DAY}")
    assert lab.transcript == snapshot


def test_a_user_sees_only_the_labels_of_their_own_keys_and_a_consumer_only_their_own_tokens(snapshot):
    lab = with_usage()
    lab.alice.get("/v1/usage/tokens?by=key", only=("rows",))
    lab.carl.get("/v1/usage/tokens?by=key,owner", only=("rows", "total"))
    lab.carl.get("/v1/allowance", only=("tokens_today", "tokens_this_month"))
    lab.wait(DAY)
    lab.ada.get("/v1/people/alice", only=("tokens_today", "tokens_this_month"))
    (key,) = lab.alice.quietly.get("/v1/tokens")["tokens"]
    assert (key["tokens_today"], key["tokens_this_month"]) == (0, 200)
    assert lab.transcript == snapshot


def record(id, owner, seconds_later, **more):
    usual = {
        "outcome": "ok",
        "status": 200,
        "key": f"t-of-{owner}",
        "model": "chat",
        "target": "llm",
        "replica": 0,
        "held_seconds": 0.123456,
        "first_token_seconds": 0.234567,
        "seconds": 1.345678,
        "tokens": (10, 4, 20, True),
        "reason": "",
        "moves": (),
    }
    return RequestRecord(id=id, owner=owner, ended_at_utc=START_UTC + seconds_later, **usual | more)


def test_recent_requests_come_from_every_gateway_and_only_an_admin_sees_those_of_others(snapshot):
    lab = Lab(4)
    lab.shows_peer_requests = False
    first, second = (lab.nodes[name].traffic.recent for name in ("gpu1", "gpu2"))
    first.add(record(b"r1", "alice", 1, address="10.1.0.1", forwarded_for="10.2.0.2", moves=(("old", "busy"),)))
    second.add(record(b"r2", "bob", 2, status=0, tokens=None, first_token_seconds=None, reason="the client left"))
    first.add(record(b"r3", "alice", 3))
    lab.set_node("gpu3", "silent")
    lab.set_node("gpu4", "left")
    lab.ada.get("/v1/usage/requests")

    def ids(client, query=""):
        return [each["id"] for each in client.quietly.get(f"/v1/usage/requests?{query}")["requests"]]

    assert ids(lab.bob) == ["r2"]
    assert ids(lab.ada, "limit=2") == ["r3", "r2"]
    assert ids(lab.ada, "match=alice") == ["r3", "r1"]
    assert ids(lab.ada, f"since_utc={START_UTC + 1.5}&until_utc={START_UTC + 2.5}") == ["r2"]
    assert lab.transcript == snapshot
