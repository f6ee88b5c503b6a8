"""When the last report of a replica on an unreachable node no longer counts as ready."""

import pytest
from msgspec.structs import replace

from gpulayer.core.views.problems import node_problems
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Endpoint, ReplicaStatus
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.record import ReplicaRecord
from gpulayer.model.serving.gateway import GatewayFacts
from tests.core.sketch import facts, seen, table

PORT = Address("10.0.0.1", 20000)
GATEWAY = Address("10.0.0.1", 20001)
ID = AttemptId(ReplicaId("j-web", 0), 1)
STATUS = ReplicaStatus(attempt=ID, state="ready", endpoint=Endpoint(address=PORT.host, port=PORT.port))
OPEN = ReplicaRecord(status=STATUS, job_name="web", kind="service")
ON_LOOPBACK = replace(STATUS, endpoint=Endpoint(address="127.0.0.1", port=PORT.port))
CLOSED = replace(OPEN, status=ON_LOOPBACK, is_on_loopback=True)


@pytest.mark.parametrize(
    ("state", "refusing", "replica", "expected"),
    [
        ("suspect", (), OPEN, False),
        ("silent", (), OPEN, True),
        ("silent", (), replace(OPEN, kind="batch"), False),
        ("silent", (), replace(OPEN, status=replace(STATUS, endpoint=None)), False),
        ("unsupervised", (), OPEN, False),
        ("unsupervised", (PORT,), OPEN, True),
        ("unsupervised", (GATEWAY,), OPEN, False),
        ("unsupervised", (PORT,), CLOSED, True),
        ("unsupervised", (), CLOSED, False),
        ("unsupervised", (Address("10.0.0.2", PORT.port),), CLOSED, False),
    ],
)
def test_only_a_failed_probe_puts_a_service_out_of_reach(state, refusing, replica, expected):
    node = seen("b", state, refusing=refusing, facts=facts(gateway=GatewayFacts(chooser=GATEWAY)))
    assert node.is_out_of_reach(replica) == expected


@pytest.mark.parametrize(("marks", "is_named"), [((), True), (("lost",), False)])
def test_the_problem_of_a_node_names_its_dead_services_until_they_are_rescheduled(marks, is_named):
    (problem,) = node_problems(table(seen("b", "unsupervised", refusing=(PORT,), replicas={ID: OPEN}, marks=marks)))
    assert ("web cannot be reached there" in problem.text) == is_named
