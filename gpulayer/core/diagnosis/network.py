"""Interpret the facts from probes/network.py, which runs as a gang. Pure."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec import Struct

from gpulayer.model.jobs.batch import MASTER_PORTS
from gpulayer.model.nodes.finding import Finding, some_names
from gpulayer.model.units import counted

# NCCL registers gigabytes of memory for RDMA.
LOCKED_BYTES_MIN = 2**32


class RdmaPort(Struct, frozen=True, kw_only=True):
    name: str
    state: str
    """As in sysfs: `4: ACTIVE`."""
    rate: str


class NetworkFacts(Struct, frozen=True, kw_only=True):
    is_rank: bool = False
    """False if the job was no gang, and so has no interface."""
    interface: str = ""
    mtu: int = 0
    speed_mbit: int = 0
    nccl_setting: str = ""
    nccl_default: str = ""
    rdma_ports: tuple[RdmaPort, ...] = ()
    can_open_rdma: bool = False
    locked_bytes: int = -1
    """Negative if there is no limit."""
    master_error: str = ""
    paths: dict[str, str] = {}
    """For each tested rank: "", `stalled`, or the error of the connection."""


def network_findings(ranks: Sequence[tuple[str, NetworkFacts]]) -> Iterator[tuple[str | None, Finding]]:
    """Yield findings with the node that they concern, or None. `ranks` has each rank's node and facts."""
    for node, facts in ranks:
        yield from ((node, each) for each in (_interface(facts), *_rdma(facts)))
    by_mtu = defaultdict[int, list[str]](list)
    for node, facts in ranks:
        by_mtu[facts.mtu].append(node)
    if len(by_mtu.keys() - {0}) > 1:
        listed = "; ".join(f"{mtu} on {some_names(nodes)}" for mtu, nodes in sorted(by_mtu.items()) if mtu)
        hint = "set one MTU on all nodes and their switches: RoCE and UDP do not adapt to the smaller one"
        yield None, Finding("network", "warning", f"the MTUs differ: {listed}", hint)
    if len(ranks) > 1:
        yield from _paths(ranks)


def _interface(facts: NetworkFacts) -> Finding:
    if not facts.is_rank:
        return Finding("network", "skipped", "only a gang can test the interface and the ports", "add --all")
    if not facts.interface:
        text = "no interface has the node's address, so gangs choose their own"
        return Finding("network", "warning", text, "set GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME in the node's [env]")
    speed = f", {facts.speed_mbit / 1000:g} Gbit/s" if facts.speed_mbit else ""
    nccl = facts.nccl_setting.removeprefix("=") or f"{facts.nccl_default} (its default, unless nccl.conf sets another)"
    return Finding("network", "ok", f"gangs meet on {facts.interface} (MTU {facts.mtu}{speed}); NCCL uses {nccl}")


def _rdma(facts: NetworkFacts) -> Iterator[Finding]:
    active = [port for port in facts.rdma_ports if port.state.endswith(": ACTIVE")]
    if active:
        listed = ", ".join(f"{port.name} {port.rate}" for port in active)
        yield Finding("rdma", "ok", f"{counted(len(active), 'active port')}: {listed}")
    for port in facts.rdma_ports:
        if port not in active:
            state = port.state.rpartition(" ")[2]
            hint = "start a subnet manager" if state == "INIT" else "if the port should be in use, check its cable"
            yield Finding("rdma", "warning", f"the port {port.name} is {state}", hint)
    if active and not facts.can_open_rdma:
        hint = "run `modprobe ib_uverbs`, and let the job's account open /dev/infiniband/uverbs*"
        yield Finding("rdma", "error", "a job cannot use RDMA, so NCCL falls back to TCP", hint)
    if active and 0 <= facts.locked_bytes < LOCKED_BYTES_MIN:
        hint = "run the daemon with `gpulayer systemd --now`, whose unit sets LimitMEMLOCK"
        yield Finding("rdma", "error", f"a job can lock only {facts.locked_bytes / 2**20:.3g}MiB of memory", hint)


def _paths(ranks: Sequence[tuple[str, NetworkFacts]]) -> Iterator[tuple[str | None, Finding]]:
    names = {str(rank): node for rank, (node, _) in enumerate(ranks)}
    first = ranks[0]
    failed = defaultdict[tuple[str, str], list[str]](list)
    if first[1].master_error:
        text = f"the first rank cannot listen on its port: {first[1].master_error}"
        yield first[0], Finding("network", "error", text, "run the test again, which takes another port")
    elif absent := [node for node, facts in ranks if facts.master_error]:
        hint = f"allow TCP ports {MASTER_PORTS[0]}-{MASTER_PORTS[-1]} between all nodes"
        yield first[0], Finding("network", "error", f"{some_names(absent)} cannot reach a gang's first rank here", hint)
    for node, facts in ranks:
        for rank, error in facts.paths.items():
            if error and rank in names:
                failed[names[rank], error].append(node)
    for (target, error), sources in failed.items():
        if error == "stalled":
            text = f"connections from {some_names(sources)} open, but carry no large packets"
            hint = "the path's MTU is below that of the interfaces: lower theirs, or raise that of the switches"
        else:
            text = f"{some_names(sources)} cannot reach a port that the kernel chose here: {error}"
            hint = "NCCL and Gloo listen on any port: allow all TCP between the nodes, also in any security group"
        yield target, Finding("network", "error", text, hint)
    if working := sum(not error for _, facts in ranks for error in facts.paths.values()):
        yield None, Finding("network", "ok", f"{counted(working, 'connection')} between {len(ranks)} ranks worked")
