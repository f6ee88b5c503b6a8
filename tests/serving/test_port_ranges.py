"""`--ports N` reserves consecutive ports, also across a daemon restart."""

import socket
from random import Random

import pytest

from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.runtime.process.ports import NoPort, Ports, can_bind
from tests.integration.conftest import DaemonMaker
from tests.integration.gpus import SLEEP
from tests.own_ports import service_ports
from tests.serving.replica_env import variables
from tests.wording import pin

ONE, TWO, THREE = (AttemptId(ReplicaId(JobId("j-aaaaaaaaaa"), index), 1) for index in range(3))


def free_range(length: int) -> range:
    first, last = map(int, service_ports().split("-"))
    ranges = (range(start, start + length) for start in range(first, last - length))
    return next(ports for ports in ranges if all(can_bind("127.0.0.1", port) for port in ports))


def test_reserved_ranges_never_overlap_and_survive_a_daemon_restart(make_daemon: DaemonMaker) -> None:
    span = free_range(8)
    daemon = make_daemon(config=f'[supervision]\nservice_ports = "{span[0]}-{span[-1]}"\n').start()
    # The replicas bind nothing, so only the reservation keeps others off their ports.
    job = daemon.submit(SLEEP, ports=4, replicas=2, spread="any")
    reserved = []
    for index in range(2):
        found = variables(daemon, job, index)
        ports = [int(port) for port in found["GPULAYER_PORTS"].split(",")]
        assert ports == list(range(int(found["PORT"]), int(found["PORT"]) + 4))
        reserved += ports
    assert sorted(reserved) == list(span)

    daemon.restart9()
    refused = daemon.wait_ended(daemon.submit(["true"], ports=2, restart="never"))["reason"]
    assert refused["code"] == "port_taken"
    assert f"{span[0]}-{span[-1]}: 8 held" in refused["text"]

    with socket.create_server(("127.0.0.1", span[1])):
        assert [each["kind"] for each in daemon.differences()] == ["foreign_listener"]
    daemon.cancel(job)
    daemon.wait_ended(job)
    assert variables(daemon, daemon.submit(SLEEP, ports=8))["PORT"] == str(span[0])


@pytest.mark.parametrize("seed", range(4))
def test_a_range_avoids_a_port_that_another_program_has_bound(seed: int) -> None:
    span = free_range(7)
    ports = Ports(address="127.0.0.1", rng=Random(seed), ports=span)
    with socket.socket() as other:
        other.bind(("127.0.0.1", span[2]))
        assert ports.take(ONE, in_use=(), count=4) == span[3]
        with pytest.raises(NoPort) as raised:
            ports.take(TWO, in_use=(), count=3)
        pin(raised.value, span[0], span[-1])


def test_releasing_a_range_keeps_the_neighbouring_range_reserved() -> None:
    span = free_range(4)
    ports = Ports(address="127.0.0.1", rng=Random(0), ports=span)
    ports.hold(ONE, span[0], 2)
    ports.hold(TWO, span[2], 2)
    ports.release(ONE, span[0])
    with pytest.raises(NoPort):
        ports.take(THREE, in_use=(), count=3)
    assert ports.take(THREE, in_use=(), count=2) == span[0]


def test_a_range_larger_than_the_nodes_is_refused_with_both_sizes() -> None:
    ports = Ports(address="127.0.0.1", rng=Random(0), ports=free_range(4))
    with pytest.raises(NoPort, match=r"--ports 5 .* 4 "):
        ports.take(ONE, in_use=(), count=5)
