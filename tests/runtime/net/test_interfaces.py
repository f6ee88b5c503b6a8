"""Finding the interface of an address."""

import sys

import pytest

from gpulayer.runtime.net.interfaces import gang_interface, interface_with
from tests.hosts.network import Lan, missing

PORT = "sys/class/infiniband/mlx5_0/ports/1/state"
ASK = "import sys; from gpulayer.runtime.net.interfaces import *; print(*map(interface_with, sys.argv[1:]))"


def test_only_an_address_of_this_host_has_an_interface():
    assert [interface_with(host) for host in ("127.0.0.1", "192.0.2.1", "2001:db8::1", "")] == ["lo", None, None, None]


@pytest.mark.full
def test_secondary_and_ipv6_addresses_are_found_among_many():
    if reason := missing():
        pytest.skip(reason)
    with Lan(1) as lan:
        [host] = lan.hosts
        host.run("sh", "-c", "for n in $(seq 250); do echo address add 10.77.9.$n/16 dev eth0; done | ip -batch -")
        host.add_address("10.78.0.1", device="other")
        host.run("ip", "address", "add", "fd00::1/64", "dev", "other")
        found = host.run(sys.executable, "-c", ASK, host.address, "10.77.9.250", "10.78.0.1", "fd00::1", "10.78.0.2")
    assert found.split() == ["eth0", "eth0", "other", "other", "None"]


@pytest.mark.parametrize(
    ("files", "suits_nccl"),
    [
        ({"sys/class/net/cni0/speed": "10000"}, True),
        ({"sys/class/net/eth1/device": "", "sys/class/net/eth1/speed": "-1"}, True),
        ({"sys/class/net/eth1/device": "", "sys/class/net/eth1/speed": "25000"}, False),
        ({"sys/class/net/eth1/device": "", "sys/class/net/eth1/speed": "25000", PORT: "4: ACTIVE"}, True),
        ({"sys/class/net/eth1/device": "", "sys/class/net/eth1/speed": "25000", PORT: "1: DOWN"}, False),
        ({"sys/class/net/ib0/device": "", "sys/class/net/ib0/speed": "100", "sys/class/infiniband/a": ""}, False),
        ({"etc/nccl.conf": "NCCL_SOCKET_IFNAME=bond0\n"}, False),
    ],
    ids=["bridge", "card-is-down", "faster-card", "roce", "rdma-is-down", "ipoib", "configured"],
)
def test_nccl_is_given_the_interface_unless_it_has_a_better_one(tmp_path, files, suits_nccl):
    for name, text in {"sys/class/net/lo/speed": "1000", **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert gang_interface("127.0.0.1", tmp_path) == ("lo", suits_nccl)
