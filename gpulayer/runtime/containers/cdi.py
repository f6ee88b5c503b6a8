"""Find out whether an engine can pass NVIDIA GPUs by the Container Device Interface (CDI). Blocks briefly.

The specifications are only searched as text. The engine itself validates them.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

DIRECTORIES = ("/etc/cdi", "/var/run/cdi")
SPECIFICATION_BYTES_MAX = 4 * 2**20
GENERATE = "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml"
WITHOUT_GROUPS = "--feature-flag no-additional-gids-for-device-nodes"
# The first versions that know CDI 0.7. Older ones ignore a whole specification that has `additionalGids`.
_KNOWS_GROUPS = {"podman": (5, 1), "docker": (26, 1)}


def specifications(directories: Iterable[str]) -> list[str]:
    texts = []
    for path in (path for each in directories for path in Path(each).glob("*") if path.suffix in (".json", ".yaml")):
        with suppress(OSError), open(path, errors="replace") as file:
            texts.append(file.read(SPECIFICATION_BYTES_MAX))
    return texts


def unnamed(texts: Sequence[str], uuids: Iterable[str]) -> list[str]:
    return [uuid for uuid in uuids if not any(uuid in text for text in texts)]


def unreadable(texts: Sequence[str], uuids: Iterable[str], engine: str, version: str) -> list[str]:
    """Return the GPUs that are named only in specifications that this engine is too old for."""
    if tuple(map(int, re.findall(r"\d+", version)[:2])) >= _KNOWS_GROUPS[engine]:
        return []
    named = [uuid for uuid in uuids if any(uuid in text for text in texts)]
    return unnamed([text for text in texts if "additionalGids" not in text], named)
