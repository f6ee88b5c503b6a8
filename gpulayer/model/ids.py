"""Ids and names. The caller supplies the randomness for new ids."""

import re
from typing import NewType

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest

NodeId = NewType("NodeId", str)
JobId = NewType("JobId", str)
TokenId = NewType("TokenId", str)

NODE_ID_PATTERN = re.compile(r"n-[0-9a-f]{16}")
# Begins an idempotency key that a client makes only for its own retries, and that is soon forgotten.
RETRY_KEY_PREFIX = "~retry~"
NAME_LENGTH_MAX = 63
NAME_PATTERN = re.compile(r"[a-z0-9-]{1,63}")
_BASE32 = "abcdefghijklmnopqrstuvwxyz234567"


class ReplicaId(Struct, frozen=True, order=True):
    """One replica of a job: `j-abc.0`."""

    job: JobId
    index: int

    def __str__(self) -> str:
        return f"{self.job}.{self.index}"


class AttemptId(Struct, frozen=True, order=True):
    """One placement of a replica: `j-abc.0.1`. It also names the sandbox."""

    replica: ReplicaId
    attempt: int

    def __str__(self) -> str:
        return f"{self.replica}.{self.attempt}"


def job_id(entropy: bytes) -> JobId:
    """Return `j-` followed by ten base32 characters, from 50 random bits."""
    number = int.from_bytes(entropy[:8].ljust(8, b"\0"), "big")
    return JobId("j-" + "".join(_BASE32[(number >> (5 * place)) & 31] for place in range(10)))


def node_id(entropy: bytes) -> NodeId:
    return NodeId("n-" + entropy[:8].hex())


def checked_name(text: str, what: str = "name") -> str:
    """Return `text` if it is a valid name. Raises InvalidRequest."""
    if not NAME_PATTERN.fullmatch(text):
        raise InvalidRequest(
            f"{what}: {text!r:.80} is not a valid name", hint="use 1 to 63 characters from a-z, 0-9 and -", field=what
        )
    return text


def name_from_command(argv: tuple[str, ...]) -> str:
    """Derive a job name from the program, or from the script if the program is an interpreter.

    Every user sees the name, so it never comes from an argument, from inline source code or from a variable's value.
    """
    chosen = _base_name(program_name(argv[0])) if argv else ""
    if re.fullmatch(r"(python[0-9.]*|bash|sh|node|ruby|perl)", chosen):
        # The interpreter's options that take no value. The first other word is the script.
        if chosen.startswith("python"):
            plain = r"-[BbdEIOPqRSsuvx]+"
        elif chosen in ("bash", "sh"):
            plain = r"-[euvxl]+"
        else:
            plain = r"-w"
        script = next((word for word in argv[1:] if not re.fullmatch(plain, word)), "-")
        if script == "-m" and chosen.startswith("python"):
            script = "".join(argv[argv.index("-m") + 1 :][:1])
        if script and not script.startswith("-") and script == program_name(script):
            chosen = re.sub(r"\.(py|sh|js|rb|pl)$", "", _base_name(script))
    name = re.sub(r"[^a-z0-9]+", "-", chosen.lower()).strip("-")[:40].strip("-")
    return name or "job"


def program_name(word: str) -> str:
    """Return the first word of a command without what follows a space or `=`, which may be a secret."""
    return re.split(r"[\s=]", word.lstrip(), maxsplit=1)[0]


def _base_name(path: str) -> str:
    return path.rsplit("/", 1)[-1]


def name_from_host(host: str) -> str:
    """Derive a node's name from a host name: `GPU_1.example.org` gives `gpu-1`. The result may be empty."""
    return re.sub(r"[^a-z0-9-]+", "-", host.split(".")[0].lower()).strip("-")[:63]
