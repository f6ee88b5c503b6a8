"""A year's faults of a small lab, singly and in pairs, on real daemons with their default options and timers.

While a fault stops work, doctor names it on every running host. Once it is over, the lab heals without a command.
"""

import random
import time
from contextlib import ExitStack, contextmanager

import pytest

from tests.hosts.lab import DAY, lab_of
from tests.integration.daemon import wait_for

pytestmark = [pytest.mark.full, pytest.mark.production_timing]

FAULTS_PER_YEAR = 10


@contextmanager
def power_cut(lab, node):
    node.cut_power()
    yield
    node.boot()


@contextmanager
def shutdown(lab, node):
    node.shut_down()
    yield
    node.boot()


@contextmanager
def long_absence(lab, node):
    """The other hosts' clocks run on."""
    node.shut_down()
    lab.skip(4 * DAY)
    yield
    node.boot()


@contextmanager
def stalled_disk(lab, node):
    (node.home / "stalled").touch()
    node.accepts_jobs()
    time.sleep(14)
    yield
    (node.home / "stalled").unlink()


@contextmanager
def moved_data_dir(lab, node):
    node.shut_down()
    node.move_data_dir()
    yield
    node.boot()


@contextmanager
def boot_in_next_year(lab, node):
    node.cut_power()
    node.set_clock(lab.skipped_seconds + 370 * DAY)
    node.boot()
    yield
    node.set_clock(lab.skipped_seconds)


@contextmanager
def firewall(lab, node):
    ports = node.call("POST", "/v1/connectivity")["service_ports"]
    node.host.rule(f"incoming iifname eth0 tcp dport {ports} drop")
    yield
    node.host.heal()


@contextmanager
def new_address(lab, node):
    starts = len(node.log_events("daemon.ready"))
    node.renew_lease()
    lab.wait_for(lambda: len(node.log_events("daemon.ready")) > starts)
    yield


@contextmanager
def damaged_log(lab, node):
    """Only a person may decide to go on without the only voter's log."""
    is_only_voter = node.call("GET", "/v1/cluster")["voters"] == [node.name]
    node.cut_power()
    for path in node.data_dir.glob("log.db*"):
        path.write_bytes(b"damaged" * 1000)
    node.boot()
    yield
    if is_only_voter:
        next(each for each in lab.nodes if each is not node).follow_hint("cluster recover", "--yes")


PAIRED = [power_cut, shutdown, stalled_disk, moved_data_dir, boot_in_next_year, firewall, new_address]


def drawn(chance, lab):
    """Return one fault, or two different ones on different hosts."""
    if len(lab.nodes) > 1 and chance.random() < 0.4:
        return list(zip(chance.sample(PAIRED, 2), chance.sample(lab.nodes, 2), strict=True))
    # The only copy of a log comes back only from a backup.
    single = [*PAIRED, long_absence, *([damaged_log] if len(lab.nodes) > 1 else [])]
    return [(chance.choice(single), chance.choice(lab.nodes))]


@pytest.mark.parametrize(("seed", "hosts"), list(enumerate([1, 1, 2, 2, 2, 2, 3, 3, 3, 3])))
def test_every_fault_is_named_and_then_heals(tmp_path, seed, hosts):
    chance = random.Random(seed)
    with lab_of(tmp_path, hosts, is_hurried=False) as lab:
        lab.start().serve(lab[hosts])
        count = 0
        while count < FAULTS_PER_YEAR:
            faults = drawn(chance, lab)
            count += len(faults)
            print("faults:", *(f"{fault.__name__}({node.name})" for fault, node in faults), flush=True)
            with ExitStack() as stack:
                for fault, node in faults:
                    stack.enter_context(fault(lab, node))
                for node in lab.running():
                    # Work may have resumed while doctor ran.
                    assert node.accepts_jobs() or node.errors() or node.accepts_jobs(), lab.told()
            ended = time.monotonic()
            lab.wait_until_well()
            print(f"healed: {time.monotonic() - ended:.1f} s", flush=True)
        for node in lab.nodes:
            wait_for(lambda node=node: not node.errors(), what=node.errors)
