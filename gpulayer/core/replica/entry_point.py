"""Decide whether a job's command is meant for its image's entry point, and fill in the address there. Pure."""

import re
from collections.abc import Mapping, Sequence

# A model's name on a hub, which vLLM's image takes as its first argument.
_MODEL_NAME = r"[A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*"
_ADDRESS = r"(--?[\w.-]+=)?\$(?:((?:GPULAYER_)?(?:HOST|PORT))|\{((?:GPULAYER_)?(?:HOST|PORT))\})"


def starts_with_model(argv: Sequence[str]) -> bool:
    """Return whether the first word looks like ORG/NAME. It is a program only if the sandbox has such a file."""
    return bool(argv) and re.fullmatch(_MODEL_NAME, argv[0]) is not None


def with_address(arguments: Sequence[str], env: Mapping[str, str]) -> list[str]:
    """Replace each argument or option value that is $HOST or $PORT, since an entry point has no shell before it."""

    def filled(word: str) -> str:
        found = re.fullmatch(_ADDRESS, word)
        return (found[1] or "") + env[name] if found and (name := found[2] or found[3]) in env else word

    return list(map(filled, arguments))
