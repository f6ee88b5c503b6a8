"""What keeps the daemon of one test apart from all else that happens on the machine."""

import os
import re

from gpulayer.runtime import timing
from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE
from tests.own_ports import service_ports
from tests.root import NOT_ROOT

_KEPT = (timing.VARIABLE, ROOT_VARIABLE, NOT_ROOT, "GPULAYER_CONTAINER_ENGINE")


def clean_environment() -> dict[str, str]:
    """Return this process's environment without gpulayer's settings, except for those that conftest.py makes."""
    kept = {
        key: value
        for key, value in os.environ.items()
        if key in _KEPT or not (key.startswith("GPULAYER_") or key.endswith("_VISIBLE_DEVICES"))
    }
    # Without the system bus, no test can make an account of this host linger.
    return kept | {"DBUS_SYSTEM_BUS_ADDRESS": "unix:path=/nonexistent"}


def undisturbed(config: str, ports: str = "") -> str:
    """A daemon's configuration with, unless it says otherwise, ports for its services that no daemon of another process
    takes after them, and room on the disk that is declared. Room that is measured changes with what anybody writes: an
    entry in the log at any moment, behind which the node's next change waits ten seconds."""
    for table, key, value in (
        ("supervision", "service_ports", ports or service_ports()),
        ("resources", "disk", "10GiB"),
    ):
        if not re.search(rf"^{key} *=", config, re.MULTILINE):
            head, line = f"[{table}]\n", f'{key} = "{value}"\n'
            config = config.replace(head, head + line) if head in config else f"{config}\n{head}{line}"
    return config
