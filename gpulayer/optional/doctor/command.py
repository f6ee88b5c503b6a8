"""gpulayer doctor. The host's checks are in runtime/host/diagnosis.py, and those of --gpus in optional/doctor.

By default, the command inspects this host, and asks its daemon about the cluster if one is running. With --gpus, it
instead submits test jobs, so that also works from another machine. Either way the result is a list of *findings*. Each
has a check's name, a status (such as ok, warning or error), a text and perhaps a hint.
"""

import gc
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any

from cyclopts import Parameter
lazy from msgspec.structs import asdict, replace

from gpulayer import __version__
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line, print_wrapped
from gpulayer.model.errors import GpulayerError, InvalidRequest, Unreachable
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.units import counted, parse_duration
from gpulayer.system.host import needs_linux
lazy from gpulayer.cli.run.own_daemon import variables_advice
lazy from gpulayer.cli.systemd_unit import own_command
lazy from gpulayer.cli.transfers.disk_use import disk_parts, disk_summary
lazy from gpulayer.client.connecting.address import UnixSocket
lazy from gpulayer.client.connecting.discovery import find_address
lazy from gpulayer.client.internal import connect_as_account
lazy from gpulayer.client.requests import batch
lazy from gpulayer.model.nodes.finding import Finding
lazy from gpulayer.node.config import Config, UpOptions
lazy from gpulayer.node.config_loader import load_config
lazy from gpulayer.optional.doctor.cluster import check_access, check_cluster, why_not_running
lazy from gpulayer.optional.doctor.engines import cpu_build, inference_engines
lazy from gpulayer.optional.doctor.gpu_test import test_nodes
lazy from gpulayer.optional.doctor.local_report import write_local_report
lazy from gpulayer.optional.doctor.notebook_network import check_notebook_network
lazy from gpulayer.optional.doctor.report import bug_report, labelled
lazy from gpulayer.runtime.accelerators.device_files import isolation_error
lazy from gpulayer.runtime.accelerators.host_root import host_root
lazy from gpulayer.runtime.accelerators.survey import DriverQuery, Survey, survey
lazy from gpulayer.runtime.containers.client import find_engine
lazy from gpulayer.runtime.containers.diagnosis import check_engine
lazy from gpulayer.runtime.host import diagnosis, environments
lazy from gpulayer.runtime.host.detect import detect_host
lazy from gpulayer.runtime.host.diagnosis import check_accounts
lazy from gpulayer.runtime.process import account_lookup, limit_groups
lazy from gpulayer.runtime.process.account_lookup import AccountSettings
lazy from gpulayer.runtime.storage.last_failure import last_failure
lazy from gpulayer.wire.api.node_types import DiskJson, NodeJson
lazy from gpulayer.wire.api.responses.access import PolicyJson
lazy from gpulayer.wire.api.responses.cluster import StatusJson
lazy from gpulayer.wire.api.responses.diagnosis import ConnectivityJson

IMAGE = "python:3.15-slim"
_INDENT = " " * 18


@Help(
    examples={
        "Check this host.": "gpulayer doctor",
        "Test its GPUs with real jobs.": "gpulayer doctor --gpus",
        "Test every node, and the network between them.": "gpulayer doctor --gpus --all",
    }
)
def doctor(
    *,
    json: Json = False,
    config: str | None = None,
    gpus: bool = False,
    all: bool = False,
    image: str | None = None,
    containers: Annotated[bool, Parameter(negative="--no-containers")] = True,
    timeout: str | None = None,
    connection: Connection = LOCAL,
) -> int:
    """Check the cluster, and this host's driver, engines, limits, disk, clock and ports, and show how to fix problems.

    Run it as the daemon's user. With a running daemon, it checks that daemon's limits and has the other nodes test this
    node's ports. Exits with 1 if there is an error; warnings do not count. Attach the output of --json to a bug report.

    Parameters
    ----------
    config
        The configuration file ($GPULAYER_CONFIG). Default: gpulayer.toml in ~/.config/gpulayer, except for root, or
        else in /etc/gpulayer.
    gpus
        Instead, test each free GPU and the network with real jobs. This also works from another machine. With --json,
        the report has no host names.
    all
        With --gpus: test every node, and the connections between them.
    image
        With --gpus: the image for the test in containers. It needs Python. Default: python:3.15-slim.
    containers
        With --gpus: also test in containers, on the nodes that have an engine.
    timeout
        With --gpus: how long the test of a GPU may take. Default: 60s.
    """
    gc.enable()
    if gpus:
        if config is not None or (image is not None and not containers):
            other = "--config and --gpus" if config is not None else "--image and --no-containers"
            raise InvalidRequest(f"{other} cannot be used together", hint="pass only one of them")
        return _test_gpus(connection, all, (image or IMAGE) if containers else None, timeout or "60s", json=json)
    given = {"all": all, "image": image, "no-containers": not containers, "timeout": timeout}
    if flag := next(
        (name for name, value in {**given, "url": connection.url, "token": connection.token}.items() if value), ""
    ):
        raise InvalidRequest(f"--{flag} applies only to the test of the GPUs", hint="add --gpus")
    if sys.platform != "linux":
        raise needs_linux("gpulayer doctor without --gpus")
    options = UpOptions(config=config, data_dir=connection.data_dir)
    loaded = load_config(options, os.environ, uid=os.getuid())
    # The drivers answer in background threads while the daemon is asked.
    query = DriverQuery()
    daemon, of_daemon = _ask_daemon(loaded)
    findings = [of_daemon, *_findings(loaded, query, daemon)]
    if daemon.pid:
        creates_accounts = bool(daemon.policy and daemon.policy.get("create_accounts"))
        findings += check_notebook_network(options, daemon.pid, creates_accounts=creates_accounts)
    report = {
        "findings": [asdict(finding) for finding in findings],
        "versions": {
            "gpulayer": __version__,
            "python": sys.version.split()[0],
            "kernel": os.uname().release,
            "nodes": {each["name"]: {"gpulayer": each["gpulayer_version"], **each["drivers"]} for each in daemon.nodes},
        },
        "recent_errors": daemon.connectivity.get("recent_errors", []) if daemon.connectivity else [],
    }
    return _show(findings, report if json else None)


def _test_gpus(connection: Connection, is_all: bool, image: str | None, timeout: str, *, json: bool) -> int:
    if not 1 <= (seconds := parse_duration(timeout, "--timeout")) <= 3600:
        raise InvalidRequest(f"--timeout: {timeout} is not between 1s and 1h", hint="use a duration such as 60s")
    batch(["true"], image=image)  # rejects a malformed image before any job runs
    try:
        client = connection.client(meanwhile="Ctrl-C stops the test")
        everyone = [node for node in client.nodes() if node["state"] != "left"]
    except Unreachable:
        if _is_local(connection):
            write_local_report(seconds)
        raise  # no GPU was tested
    nodes = [node for node in everyone if is_all or node["is_self"]]
    note(f"testing {counted(len(nodes), 'node')}")
    results = test_nodes(client, nodes, is_all=len(nodes) == len(everyone), image=image, seconds=seconds)
    return _show([labelled(each) for each in results], bug_report(results, nodes, everyone, image) if json else None)


def _is_local(connection: Connection) -> bool:
    """Return whether the command is about this host, and not about a cluster that a URL or a login names."""
    address = find_address(connection.url, connection.data_dir, os.environ)
    return sys.platform == "linux" and isinstance(address, UnixSocket)


def _show(findings: Sequence[Finding], document: dict[str, Any] | None) -> int:
    errors, warnings = (sum(each.status == status for each in findings) for status in ("error", "warning"))
    if document is not None:
        print_json({"errors": errors, "warnings": warnings, **document})
    else:
        for each in findings:
            print_wrapped(each.text, indent=_INDENT, first=f"{each.status:<9}{each.check:<9}")
            if each.hint:
                print_wrapped(f"hint: {each.hint}", indent=_INDENT)
        print_line(f"{counted(errors, 'error')}, {counted(warnings, 'warning')}")
    return 1 if errors else 0


class _Daemon:
    """What the running daemon has answered. A field keeps its default if there is no daemon, or its request failed."""

    def __init__(self) -> None:
        self.pid: int | None = None
        self.connectivity: ConnectivityJson | None = None
        self.status: StatusJson | None = None
        self.policy: PolicyJson | None = None
        self.nodes: list[NodeJson] = []
        self.own_node: NodeJson | None = None
        self.disks: list[DiskJson] = []


def _findings(config: Config, query: DriverQuery, daemon: _Daemon) -> Iterator[Finding]:
    """Yield the findings of all checks, in the order in which they are shown."""
    if daemon.connectivity and daemon.status:
        yield from check_cluster(daemon.connectivity, daemon.status)
    accounts = _accounts_in_effect(config, daemon.connectivity)
    if daemon.policy:
        yield from check_access(daemon.policy, has_accounts=bool(accounts.run_as))
    for warning in config.warnings:
        yield Finding("config", "warning", warning)
    if advice := variables_advice(config.data_dir):
        yield Finding("daemon", "warning", advice)
    found = survey(
        query,
        data_dir=config.data_dir,
        declared=config.accelerators,
        excluded=config.devices_excluded,
        foreign_processes=config.foreign_processes,
    )
    yield from _gpu_findings(config, found, daemon.own_node)
    yield from _account_findings(accounts, config.accounts)
    may_use_nccl = len(found.devices) > 1 or len(daemon.nodes) > 1
    # The pid is 0 if the daemon is in another pid namespace.
    yield from _process_findings(config, daemon.pid or os.getpid(), may_use_nccl=may_use_nccl)
    yield from _disk_findings(config, daemon)
    yield from _network_findings(daemon)


def _accounts_in_effect(config: Config, connectivity: ConnectivityJson | None) -> AccountSettings:
    """The daemon may have got --run-as, or have started before its configuration was edited."""
    if connectivity is None:
        return config.accounts
    return AccountSettings(run_as=connectivity["run_as"] or "", fallback_account=connectivity["fallback_account"] or "")


def _account_findings(in_effect: AccountSettings, configured: AccountSettings) -> Iterator[Finding]:
    """Check the daemon's accounts, and add the faults that a restart with an edited configuration would bring."""
    present = list(check_accounts(in_effect))
    yield from present
    for finding in check_accounts(configured):
        if finding.status in ("warning", "error") and finding not in present:
            yield replace(finding, text=f"after a restart, {finding.text}")


def _ask_daemon(config: Config) -> tuple[_Daemon, Finding]:
    """Return the daemon's answers, and the finding that says whether it is running."""
    daemon = _Daemon()
    if os.path.isdir(config.data_dir) and not os.access(config.data_dir, os.X_OK):
        text = f"no permission to enter {config.data_dir}"
        return daemon, Finding("daemon", "error", text, "run this command with sudo")
    if not os.path.exists(config.data_dir / SOCKET_NAME):
        text = f"none is running in {config.data_dir}; the cgroup and the limits below are those of this shell"
        hint = "start it, or run this command as its user or with its --data-dir"
        return daemon, why_not_running(config.data_dir) or Finding("daemon", "skipped", text, hint)
    try:
        client = connect_as_account(str(config.data_dir))
        daemon.connectivity, daemon.pid = client.check_connectivity(), client.daemon_pid()
        daemon.status = client.status()
        daemon.nodes = daemon.status["nodes"]
        daemon.own_node = next((each for each in daemon.nodes if each["is_self"]), None)
        if daemon.own_node:
            daemon.disks = client.node(daemon.own_node["id"])["disks"]
        if daemon.connectivity["leader"] and not daemon.connectivity["outages"]:
            with suppress(GpulayerError):  # the cluster's findings explain a lost leader
                daemon.policy = client.policy()
    except GpulayerError as error:
        # A daemon that was killed leaves its socket behind.
        known = why_not_running(config.data_dir) if last_failure(config.data_dir) else None
        return daemon, known or Finding("daemon", "error", error.message, error.hint)
    return daemon, Finding("daemon", "ok", f"{daemon.connectivity['node']} is running with pid {daemon.pid}")


def _gpu_findings(config: Config, found: Survey, own_node: NodeJson | None) -> Iterator[Finding]:
    """Check the drivers, and then the container engine and the inference engines with the GPUs that work."""
    yield from diagnosis.check_driver(found)
    yield from diagnosis.check_fabric_manager()
    yield from diagnosis.check_uvm(host_root())
    usable = [each for each in found.devices if each.state in ("usable", "in_use")]
    nvidia_uuids = [each.device.uuid for each in usable if each.device.source == "nvml"]
    device_files = [path for each in usable for path in each.device_files]
    engine = check_engine(config.containers, nvidia_uuids, device_files)
    yield from engine.findings
    yield from inference_engines(own_node, config, [each.device for each in usable], found.drivers, engine)
    if not usable:
        yield from cpu_build(config)


def _process_findings(config: Config, pid: int, *, may_use_nccl: bool) -> Iterator[Finding]:
    """Check what jobs inherit from the process `pid` and its host: cgroups, limits, isolation and shared memory."""
    inherited = [*diagnosis.check_cgroups(pid, config.cgroups), *diagnosis.check_limits(pid)]
    if environments.is_plain_container():
        # The usual fixes need systemd.
        for each in inherited:
            yield replace(each, hint="only the container's provider can change that") if each.hint else each
        yield from environments.check_container(unavailable=_unavailable(config))
    else:
        yield from inherited
    if config.isolates_gpus:
        yield from diagnosis.check_isolation(config.cgroups)
    if sys.platform == "linux":  # for mypy: `doctor` has refused any other system
        if may_use_nccl:
            yield from environments.check_shared_memory(os.geteuid())
        if os.geteuid() == 0:
            yield from environments.check_selinux(own_command()[0])


def _disk_findings(config: Config, daemon: _Daemon) -> Iterator[Finding]:
    yield from diagnosis.check_disk(detect_host(config.data_dir), config.disk_free_min_mib)
    for disk in daemon.disks:
        yield _disk_use(disk, daemon.own_node)


def _network_findings(daemon: _Daemon) -> Iterator[Finding]:
    """Check the clock and the ports. Both use what the other nodes have measured."""
    if daemon.connectivity:
        if diagnosis.is_alone_on_loopback(daemon.connectivity):
            yield Finding("clock", "skipped", "no other host has to agree with it")
        else:
            yield from diagnosis.check_clock([*daemon.connectivity["peers"]])
        yield from diagnosis.check_network(daemon.connectivity, daemon.nodes)
    else:
        yield from diagnosis.check_clock([])
        yield Finding("network", "skipped", "the test needs a running daemon and another node")


def _disk_use(disk: DiskJson, node: NodeJson | None) -> Finding:
    text = f"{disk_summary(disk)}; used by {disk_parts(disk)}"
    is_closed = node is not None and "disk_low" in node["conditions"]
    if is_closed and any(part["name"] in ("kept", "results", "uploads") for part in disk["parts"]):
        hint = "the node gets no new replicas; gpulayer node status says what to delete"
        return Finding("storage", "error", text, hint)
    return Finding("storage", "ok", text)


def _unavailable(config: Config) -> list[str]:
    """Name the features that need privileges which this process lacks."""
    lacks = {
        "job accounts (run_as and the role user)": account_lookup.switch_error(),
        "memory, CPU and process limits": limit_groups.detect("gpulayer-doctor", mode=config.cgroups).unenforced,
        "gpu_isolation": isolation_error(config.cgroups),
        "--image": find_engine(config.containers, os.environ, owner="") is None,
    }
    return [name for name, why in lacks.items() if why]
