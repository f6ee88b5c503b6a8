"""Parse and match `[devices] exclude` in the configuration, which lists detected devices to leave unused. Pure.

    [devices]
    exclude = ["GPU-8f2a6c1e-…", "3b:00.0", "*RTX A2000*"]

Each entry is a case-insensitive UUID, PCI bus id or model, and may be a glob (`*`, `?`, `[ab]`). Excluding a GPU
excludes its MIG instances. Indices are rejected, because they can change at a reboot.
"""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Protocol

from gpulayer.model.errors import InvalidRequest

# Enough for one entry per device on the largest host, and for any model name.
ENTRIES_MAX = 1024
CHARACTERS_MAX = 128

_HINT = 'list devices by UUID, PCI bus id or model, such as exclude = ["GPU-8f2a6c1e-…", "3b:00.0", "*A2000*"]'
# Matches `0000:3b:00.0` (kernel), `3b:00.0` (lspci) and `00000000:3B:00.0` (nvidia-smi).
_PCI_BUS_ID = re.compile(r"(?:([0-9a-f]{4,8}):)?([0-9a-f]{2}:[0-9a-f]{2}\.[0-7])")


class Named(Protocol):
    """The fields that exclusions match, of an Accelerator or a DeviceReading."""

    @property
    def uuid(self) -> str: ...
    @property
    def model(self) -> str: ...
    @property
    def pci_bus_id(self) -> str: ...
    @property
    def parent(self) -> str: ...


def checked_exclusions(value: object) -> tuple[str, ...]:
    """Validate `devices.exclude` and return its entries without duplicates. Raises InvalidRequest."""
    if not isinstance(value, list):
        raise InvalidRequest(f"devices.exclude: {value!r:.80} is not a list", hint=_HINT)
    if len(value) > ENTRIES_MAX:
        raise InvalidRequest(
            f"devices.exclude has {len(value)} entries; the limit is {ENTRIES_MAX}", hint="use patterns"
        )
    return tuple(dict.fromkeys(_checked(entry) for entry in value))


def _checked(entry: object) -> str:
    is_number = isinstance(entry, int) and not isinstance(entry, bool)
    if is_number or (isinstance(entry, str) and entry.strip().isdecimal()):
        raise InvalidRequest(
            f"devices.exclude: {entry!r:.80} is an index, which can change at a reboot",
            hint="use the UUID or the PCI bus id; `gpulayer resources detect` shows both",
        )
    if not isinstance(entry, str) or not entry.strip() or not entry.isprintable() or len(entry) > CHARACTERS_MAX:
        raise InvalidRequest(f"devices.exclude: {entry!r:.80} is not a device name", hint=_HINT)
    return entry.strip()


def is_excluded(device: Named, patterns: Iterable[str]) -> bool:
    """Return whether any validated pattern matches the device."""
    return bool(exclusion_of(device, patterns))


def exclusion_of(device: Named, patterns: Iterable[str]) -> str:
    """Return the first pattern that matches the device, or ""."""
    names = [device.uuid.casefold(), device.parent.casefold(), device.model.casefold(), pci_bus_id(device.pci_bus_id)]
    return next((pattern for pattern in patterns if any(_fits(pattern, name) for name in names if name)), "")


def unmatched_exclusions(devices: Sequence[Named], patterns: Iterable[str]) -> tuple[str, ...]:
    """Return the patterns that match no device, because of a typo or a removed device."""
    return tuple(pattern for pattern in patterns if not any(is_excluded(device, (pattern,)) for device in devices))


def _fits(pattern: str, name: str) -> bool:
    return fnmatchcase(name, pattern.casefold()) or name == pci_bus_id(pattern)


def pci_bus_id(text: str) -> str:
    """Normalize a PCI bus id to the form `0000:3b:00.0`. Other text is only case-folded."""
    match = _PCI_BUS_ID.fullmatch(text.casefold())
    return f"{int(match[1] or '0', 16):04x}:{match[2]}" if match else text.casefold()
