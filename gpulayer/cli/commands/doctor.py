"""gpulayer doctor. The checks are in runtime/host/diagnosis.py."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from gpulayer.cli.options import Json
from gpulayer.cli.render import print_json, print_line, print_wrapped
from gpulayer.model.errors import GpulayerError
from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.units import counted

if TYPE_CHECKING:
    from gpulayer.node.config import Config
    from gpulayer.runtime.host.diagnosis import Finding

_INDENT = " " * 18


def doctor(*, json: Json = False, config: str | None = None, data_dir: str | None = None) -> int:
    """Check this host's driver, accounts, cgroups, limits, disk, clock and ports, and show how to fix each problem.

    Run it as the daemon's user. With a running daemon, it checks that daemon's limits and has the other nodes test this
    node's ports. Exits with 1 if there is an error; warnings do not count.

    Parameters
    ----------
    config
        The configuration file ($GPULAYER_CONFIG). Default: gpulayer.toml in ~/.config/gpulayer, except for root, or
        else in /etc/gpulayer.
    data_dir
        The daemon's data directory ($GPULAYER_DATA_DIR).
    """
    gc.enable()
    from msgspec.structs import asdict

    from gpulayer.node.config import UpOptions, load_config

    findings = list(_findings(load_config(UpOptions(config=config, data_dir=data_dir), os.environ, uid=os.getuid())))
    errors, warnings = (sum(each.status == status for each in findings) for status in ("error", "warning"))
    if json:
        print_json({"errors": errors, "warnings": warnings, "findings": [asdict(each) for each in findings]})
    else:
        for each in findings:
            print_wrapped(each.text, indent=_INDENT, first=f"{each.status:<9}{each.check:<9}")
            if each.hint:
                print_wrapped(f"hint: {each.hint}", indent=_INDENT)
        print_line(f"{counted(errors, 'error')}, {counted(warnings, 'warning')}")
    return 1 if errors else 0


def _findings(config: Config) -> Iterator[Finding]:
    from gpulayer.client.sync import connect
    from gpulayer.runtime.accelerators.survey import DriverQuery, survey
    from gpulayer.runtime.containers.diagnosis import check_engine
    from gpulayer.runtime.host import diagnosis
    from gpulayer.runtime.host.detect import detect_host
    from gpulayer.runtime.host.diagnosis import Finding

    query, pid, report = DriverQuery(), None, None
    if os.path.isdir(config.data_dir) and not os.access(config.data_dir, os.X_OK):
        yield Finding("daemon", "error", f"no permission to enter {config.data_dir}", "run this command with sudo")
    elif os.path.exists(config.data_dir / SOCKET_NAME):
        try:
            client = connect(data_dir=str(config.data_dir))
            report, pid = client.check_connectivity(), client.daemon_pid()
            yield Finding("daemon", "ok", f"{report['node']} is running with pid {pid}")
        except GpulayerError as error:
            if error.code == "not_found":
                yield Finding("daemon", "warning", "it runs an older version", "restart it to upgrade it")
            else:
                yield Finding("daemon", "error", error.message, error.hint)
    else:
        text = f"none is running in {config.data_dir}; the cgroup and the limits below are those of this shell"
        yield Finding("daemon", "skipped", text, "start it, or run this command as its user or with its --data-dir")
    for warning in config.warnings:
        yield Finding("config", "warning", warning)
    found = survey(
        query,
        data_dir=config.data_dir,
        declared=config.accelerators,
        excluded=config.devices_excluded,
        foreign_processes=config.foreign_processes,
    )
    yield from diagnosis.check_driver(found)
    yield from diagnosis.check_fabric_manager()
    usable = (each.device for each in found.devices if each.state in ("usable", "in_use"))
    yield from check_engine(config.containers, [device.uuid for device in usable if device.source == "nvml"])
    yield from diagnosis.check_accounts(config.accounts)
    # The pid is 0 if the daemon is in another pid namespace.
    yield from diagnosis.check_cgroups(pid or os.getpid(), config.cgroups)
    yield from diagnosis.check_limits(pid or os.getpid())
    yield from diagnosis.check_disk(detect_host(config.data_dir), config.disk_free_min_mib)
    yield from diagnosis.check_clock([*report["peers"]] if report else [])
    if report:
        yield from diagnosis.check_network(report)
    else:
        yield Finding("network", "skipped", "the test needs a running daemon and another node")
