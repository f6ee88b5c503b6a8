"""Show what the doctor concludes from the network facts of a gang's ranks."""

from gpulayer.core.diagnosis.network import NetworkFacts, RdmaPort, network_findings
from tests.core.case_texts import check_cases


def rank(**fields):
    return NetworkFacts(**{"is_rank": True, "interface": "eth0", "mtu": 1500, "nccl_setting": "=eth0"} | fields)


def findings(*ranks):
    found = network_findings(list(zip("abc", ranks, strict=False)))
    return [f"{node}: {each.check} {each.status}: {each.text}; hint: {each.hint}" for node, each in found]


def ports(*states):
    return tuple(RdmaPort(name=f"mlx{index}", state=each, rate="200 Gb/sec") for index, each in enumerate(states))


def test_one_host_is_judged_by_its_interface_and_rdma_ports(snapshot):
    active = ports("4: ACTIVE")
    check_cases(
        snapshot,
        {
            "no gang": findings(NetworkFacts()),
            "no interface": findings(rank(interface="")),
            "speed and NCCL's default": findings(rank(speed_mbit=2500, nccl_setting="", nccl_default="ib0")),
            "a single rank has no paths": findings(rank(master_error="refused")),
            "inactive ports": findings(rank(rdma_ports=ports("2: INIT", "1: DOWN"), locked_bytes=0)),
            "usable": findings(rank(rdma_ports=ports("4: ACTIVE", "4: ACTIVE"), can_open_rdma=True)),
            "no device and no locked memory": findings(rank(rdma_ports=active, locked_bytes=0)),
            "8 MiB locked": findings(rank(rdma_ports=active, can_open_rdma=True, locked_bytes=8 << 20)),
            "4 GiB locked": findings(rank(rdma_ports=active, can_open_rdma=True, locked_bytes=4 << 30)),
        },
    )


def test_a_broken_path_is_reported_at_its_target(snapshot):
    check_cases(
        snapshot,
        {
            "working": findings(rank(paths={"1": ""}), rank(paths={"0": ""})),
            "different MTUs": findings(rank(mtu=9000), rank(), rank(mtu=0, interface="")),
            "an unknown MTU": findings(rank(), rank(mtu=0, interface="")),
            "cannot listen": findings(rank(master_error="in use"), rank(master_error="refused")),
            "cannot reach the first": findings(rank(), rank(), rank(master_error="refused")),
            "stalled and refused": findings(
                rank(paths={"2": "stalled", "1": "refused"}),
                rank(paths={"2": "stalled"}),
                rank(paths={"0": "", "7": "refused"}),
            ),
        },
    )
