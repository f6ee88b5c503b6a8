"""A call between daemons: on one node, on several, and on the leader."""

import importlib
import json
import re
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from msgspec import Struct

from gpulayer.api.http.application import OPERATIONS
from gpulayer.api.http.peer_calls import NODES_AT_A_TIME_MAX, SUSPECT_SECONDS_MAX, PeerCall, peer_call, urgent_call
from gpulayer.model.errors import InvalidRequest, Refused, StorageFailed, Unreachable
from gpulayer.wire.api.errors import error_to_json
from gpulayer.wire.api.fields import dump_structs
from tests.house.sources import ROOT, python_files


class Greeting(Struct):
    name: str


async def greet(node: object, greeting: Greeting) -> list[str]:
    await trio.sleep(node.delay_seconds)
    if node.error is not None:
        raise node.error
    return [node.node_id, greeting.name]


PATIENT = peer_call("greet", seconds=5.0)(greet)
URGENT = urgent_call("greet", seconds=5.0, response_key="names")(greet)


class Node:
    """Passes a request's bytes to another node's `serve`. tests/node/rpc has the real links."""

    def __init__(self, name, nodes, call):
        self.id = self.node_id = self.node_name = self.name = name
        self.state = self.state_text = "alive"
        self.delay_seconds, self.error, self.bodies = 0.0, None, []
        self.peers, self._nodes, self._call = self, nodes, call

    def table(self):
        return SimpleNamespace(nodes=self._nodes)

    @asynccontextmanager
    async def ask(self, asked, head):
        other = self._nodes[asked]
        other.bodies.append(head.body)
        try:
            status, document = 200, await self._call.serve(other, None, head.body)
        except Refused as error:
            status, document = 409, error_to_json(error)

        async def parts():
            yield dump_structs(document)

        yield SimpleNamespace(status=status, parts=parts)


def cluster(call, names="ab"):
    nodes = {}
    nodes.update({name: Node(name, nodes, call) for name in names})
    return nodes.values()


@pytest.mark.parametrize(("call", "sent"), [(PATIENT, {"name": "é\udcff"}), (URGENT, {"of": {"name": "é\udcff"}})])
async def test_a_file_name_that_is_not_utf8_travels_both_ways(call, sent):
    a, b = cluster(call)
    assert await call.on(a, "b", Greeting("é\udcff")) == ["b", "é\udcff"]
    assert list(map(json.loads, b.bodies)) == [sent]


async def test_the_own_node_gets_no_request_and_has_no_time_limit(autojump_clock):
    a, _ = cluster(PATIENT)
    a.delay_seconds = 60
    assert await PATIENT.on(a, "a", Greeting("x")) == ["a", "x"]
    assert a.bodies == []


async def test_every_node_that_is_asked_has_an_answer_or_an_error(autojump_clock):
    a, b, c, d, _ = cluster(PATIENT, "abcde")
    a.error, b.error, c.delay_seconds, d.state = OSError("I/O error"), Refused("no"), 60, "left"
    found, errors = await PATIENT.on_each(a, dict.fromkeys("abcdef", Greeting("x")))
    assert found == {"e": ["e", "x"]}
    assert {name: (type(error), error.message) for name, error in errors.items()} == {
        "a": (StorageFailed, "I/O error"),
        "b": (Refused, "no"),
        "c": (Unreachable, "no response within 5s"),
        "d": (Unreachable, "it has left"),
        "f": (Unreachable, "it is no longer a member of the cluster"),
    }
    assert d.bodies == []


async def test_a_limit_for_all_nodes_includes_the_own_one_and_keeps_the_timely_answers(autojump_clock):
    a, _ = cluster(PATIENT)
    a.delay_seconds = 60
    found, errors = await PATIENT.on_each(a, dict.fromkeys("ab", Greeting("x")), within_seconds=2)
    assert (list(found), errors["a"].message, trio.current_time()) == (["b"], "no response within 2s", 2)


async def test_with_a_limit_for_all_nodes_each_gets_the_request_however_slow_the_others_are(autojump_clock):
    a, *others = cluster(PATIENT, [f"n{number}" for number in range(2 * NODES_AT_A_TIME_MAX)])
    for each in others:
        each.delay_seconds = 60
    answers = await PATIENT.on_each(a, {each.id: Greeting("x") for each in others}, within_seconds=2)
    assert all(each.bodies for each in others)
    answers.require(a.id)
    with pytest.raises(Unreachable):
        answers.require("n1")


async def test_only_an_urgent_call_gives_up_on_a_suspect_node(autojump_clock):
    a, b = cluster(PATIENT)
    b.state = b.state_text = "suspect"
    b.delay_seconds = 2 * SUSPECT_SECONDS_MAX
    assert await PATIENT.on(a, "b", Greeting("x")) == ["b", "x"]

    a, b = cluster(URGENT)
    b.state = b.state_text = "suspect"
    b.delay_seconds = 2 * SUSPECT_SECONDS_MAX
    with pytest.raises(Unreachable, match="it is suspect"):
        await URGENT.on(a, "b", Greeting("x"))


async def test_a_call_that_asks_dead_nodes_reaches_one_whose_gossip_is_blocked():
    call = peer_call("greet", asks_dead_nodes=True)(greet)
    a, b = cluster(call)
    b.state = "dead"
    assert await call.on(a, "b", Greeting("x")) == ["b", "x"]


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b'{"of": 1}', b'{"of": {"name": 1}}', b"\xff"])
async def test_a_malformed_request_is_invalid(body):
    a, _ = cluster(URGENT)
    with pytest.raises(InvalidRequest, match="malformed peer request"):
        await URGENT.serve(a, None, body)


async def test_a_response_of_another_shape_counts_as_none():
    a, _ = cluster(PATIENT)
    with pytest.raises(Unreachable, match="its response is malformed"):
        await peer_call("greet", response_key="names")(greet).on(a, "b", Greeting("x"))


async def test_a_node_that_wins_the_election_for_which_it_waits_answers_itself(monkeypatch):
    a, _ = cluster(PATIENT)
    a.cluster = SimpleNamespace(leads=False)

    async def elect(node, head):
        a.cluster.leads = has_won
        raise Unreachable("no leader", code="no_leader")

    monkeypatch.setattr("gpulayer.api.http.peer_calls.ask_leader", elect)
    has_won = False
    with pytest.raises(Unreachable):
        await PATIENT.on_leader(a, Greeting("x"))
    has_won = True
    assert await PATIENT.on_leader(a, Greeting("x")) == ["a", "x"]


async def test_every_declared_call_is_served_once_and_has_its_types():
    paths = (path for path in python_files("gpulayer") if re.search(r"^@(peer|urgent)_call", path.read_text(), re.M))
    modules = (importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts)) for path in paths)
    calls = {each for module in modules for each in vars(module).values() if isinstance(each, PeerCall)}
    served = [(each.method, each.path) for each in OPERATIONS]
    assert len(calls) > 40
    for call in calls:
        assert served.count((call.method, call.path)) == 1, f"add {call.handler.__module__} to operation_table.py"
        assert len(call.types) == 2
