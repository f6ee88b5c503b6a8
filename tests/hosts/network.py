"""Simulate several hosts on one machine: one network namespace each, connected by a bridge in another namespace.

Needs root, iproute2 and nftables; `missing()` reports what is absent. `close()` removes everything that was created.
"""

import itertools
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.forking.process import in_namespaces
from tests.root import IS_ROOT, REASON, check_marker

# One command sends requests to a service for the duration of an update.
COMMAND_SECONDS_MAX = 180.0
_TABLE = "gpulayer"


def missing() -> str:
    """Return why namespaces cannot be used here, or an empty string if they can."""
    check_marker()
    if not IS_ROOT:
        return REASON
    for program in ("ip", "nft", "nsenter", "unshare"):
        if shutil.which(program) is None:
            return f"there is no {program} here (packages iproute2, nftables, util-linux)"
    name = f"gpl{os.getpid()}-try"
    try:
        _run("ip", "netns", "add", name)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired, OSError) as error:
        return f"no network namespace can be made here: {error}"
    _run("ip", "netns", "delete", name)
    return ""


def _run(*words: str) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=True)
    return done.stdout


class Host:
    """A namespace with the address `10.77.0.N` and a default route on that network."""

    def __init__(self, lan: Lan, number: int) -> None:
        self.lan = lan
        self.number = number
        self.namespace = f"{lan.prefix}-{number}"
        self.address = f"10.77.{number // 250}.{number % 250 + 1}"
        self.is_on = True

    def inside(self, *words: str) -> list[str]:
        """Return the command line that runs `words` in this host's network namespace. The file system is shared."""
        return in_namespaces(["nsenter", f"--net=/run/netns/{self.namespace}", "--"], words)

    def inside_with(self, files: Mapping[str, Path], *words: str) -> list[str]:
        """Like inside(), with files such as `/etc/hosts` replaced by others. Later changes to those files are
        visible."""
        mounts = [f"mount --bind {shlex.quote(str(file))} {shlex.quote(place)}" for place, file in files.items()]
        script = " && ".join([*mounts, 'exec "$@"'])
        wrapper = self.inside("unshare", "--mount", "--propagation", "private", "/bin/sh", "-c", script, "sh")
        return in_namespaces(wrapper, words)

    def run(self, *words: str) -> str:
        return _run(*self.inside(*words))

    def add_address(self, address: str, *, device: str = "eth0") -> None:
        """Add an address. A device that does not exist yet is created as an unconnected bridge, like a container
        bridge."""
        if device != "eth0":
            self.run("ip", "link", "add", device, "type", "bridge")
            self.run("ip", "link", "set", device, "up")
        self.run("ip", "address", "add", f"{address}/16", "dev", device)

    def pids(self) -> list[int]:
        return [int(pid) for pid in _run("ip", "netns", "pids", self.namespace).split()]

    def power_off(self) -> None:
        """Disconnect the host instantly, then kill all its processes."""
        self.is_on = False
        _run("ip", "-n", self.lan.switch, "link", "set", f"p{self.number}", "down")
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def power_on(self) -> None:
        """Reconnect the host, without starting any process."""
        self.is_on = True
        _run("ip", "-n", self.lan.switch, "link", "set", f"p{self.number}", "up")

    # Network faults

    def rule(self, *rules: str) -> None:
        """Add nft rules to this host's `incoming` and `outgoing` chains, such as `incoming ip saddr 10.77.0.2 drop`."""
        script = (
            f"table inet {_TABLE} {{\n"
            "  chain incoming { type filter hook input priority 0; }\n"
            "  chain outgoing { type filter hook output priority 0; }\n"
            "}\n" + "".join(f"add rule inet {_TABLE} {rule}\n" for rule in rules)
        )
        subprocess.run(
            self.inside("nft", "-f", "-"),
            input=script,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=True,
        )

    def heal(self) -> None:
        with suppress(subprocess.CalledProcessError):
            self.run("nft", "delete", "table", "inet", _TABLE)

    def lose(self, percent: int) -> None:
        """Drop a percentage of incoming packets. Applied to every host, this is the loss on every path."""
        self.rule(f"incoming numgen random mod 100 < {percent} drop")

    def deaf_to(self, *others: Host) -> None:
        """Drop packets from these hosts. They still receive this host's packets."""
        self.rule(*(f"incoming ip saddr {other.address} drop" for other in others))


class Lan:
    """Hosts on one network."""

    # Namespace names are global, and one process may have several networks.
    _serials = itertools.count(1)

    def __init__(self, count: int) -> None:
        self.prefix = f"gpl{os.getpid()}n{next(self._serials)}"
        self.switch = f"{self.prefix}-sw"
        self.hosts = [Host(self, number) for number in range(1, count + 1)]
        try:
            self._build()
        except BaseException:
            self.close()
            raise

    def _build(self) -> None:
        _run("ip", "netns", "add", self.switch)
        _run("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge")
        _run("ip", "-n", self.switch, "link", "set", "br0", "up")
        for host in self.hosts:
            _run("ip", "netns", "add", host.namespace)
            _run(
                *("ip", "-n", self.switch, "link", "add", f"p{host.number}", "type", "veth"),
                *("peer", "name", "eth0", "netns", host.namespace),
            )
            _run("ip", "-n", self.switch, "link", "set", f"p{host.number}", "master", "br0", "up")
            _run("ip", "-n", host.namespace, "address", "add", f"{host.address}/16", "dev", "eth0")
            _run("ip", "-n", host.namespace, "link", "set", "eth0", "up")
            _run("ip", "-n", host.namespace, "link", "set", "lo", "up")
            _run("ip", "-n", host.namespace, "route", "add", "default", "dev", "eth0")

    def __enter__(self) -> Lan:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def cut(self, one_side: Sequence[Host], other_side: Sequence[Host]) -> None:
        """Partition the two sides by silently dropping packets in both directions."""
        for here, there in ((one_side, other_side), (other_side, one_side)):
            for host in here:
                addresses = ", ".join(other.address for other in there)
                # an outgoing drop would raise an error in the sender
                host.rule(f"incoming ip saddr {{ {addresses} }} drop")

    def heal(self) -> None:
        for host in self.hosts:
            host.heal()

    def close(self) -> None:
        for host in self.hosts:
            with suppress(subprocess.SubprocessError, OSError):
                self._end(host)
            with suppress(subprocess.SubprocessError, OSError):
                _run("ip", "netns", "delete", host.namespace)
        with suppress(subprocess.SubprocessError, OSError):
            _run("ip", "netns", "delete", self.switch)

    @staticmethod
    def _end(host: Host) -> None:
        if not Path(f"/run/netns/{host.namespace}").exists():
            return
        deadline = time.monotonic() + 5.0
        while (pids := host.pids()) and time.monotonic() < deadline:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)
