"""Interpret what podman and Docker print: the progress of a pull, and the cause of a failure. Pure."""

import re

from gpulayer.model.ids import program_name
from gpulayer.model.reasons.containers import ENGINE_FAILED, IMAGE_UNAVAILABLE, PULL_FAILED
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import BAD_COMMAND, BAD_WORKDIR
from gpulayer.model.units import format_bytes

MESSAGE_CHARS_MAX = 300
LAYERS_MAX = 1000

_ESCAPE = r"\x1b\[[0-9;?]*[A-Za-z]"
# `Copying blob e2c54f4ec6c1 [===>---] 16.5MiB / 151.1MiB` and `e2c54f4ec6c1: Downloading [==>  ]  17.3MB/158.4MB`.
_LAYER = r"(?:Copying blob (?:sha256:)?([0-9a-f]{12})[0-9a-f]*|([0-9a-f]{12}):)\s*(.*)"
_SIZES = r"(?<![0-9])([0-9]+(?:\.[0-9]+)?) ?([kKMGT]?)(i?)[bB] ?/ ?[0-9]"
_COMPLETE = ("done", "skipped", "Pull complete", "Already exists")
# The registry has answered, or does not exist. Waiting is unlikely to help.
_UNAVAILABLE = (
    r"manifest unknown|name unknown|not found|not known|no such image|does not exist|no such host|short-name"
    r"|unauthorized|authentication required|access.{0,30}denied|denied:|invalid username|no basic auth|forbidden"
    r"|invalid reference|must be lowercase|no image found in|no matching manifest|rejected by policy"
)
_BAD_COMMAND = (
    r"failed to exec pid1|FATAL tini|executable file|exec: |exec format|no command (?:or entrypoint|specified)"
)
# Starts the errors of the shell that exports the secrets (WRAPPER_NAME in shim/containers.py).
_WRAPPER_PREFIX = "gpulayer-exec: "
_CDI_HINT = (
    "install the NVIDIA Container Toolkit on the node; podman also needs `nvidia-ctk cdi generate`, before 5.1 with "
    "`--feature-flag no-additional-gids-for-device-nodes`"
)


class PullProgress:
    """Accumulates the lines that a pull writes to a terminal."""

    def __init__(self) -> None:
        self._states: dict[str, str] = {}
        self._bytes: dict[str, int] = {}
        self.last_message = ""

    def add(self, line: str) -> bool:
        """Return whether the line shows progress."""
        line = re.sub(_ESCAPE, "", line).strip()
        if (found := re.match(_LAYER, line)) is None:
            self.last_message = line or self.last_message
            return False
        layer, state = found[1] or found[2], found[3].partition("|")[0]  # newer podman appends the changing speed
        if self._states.get(layer) == state or (layer not in self._states and len(self._states) >= LAYERS_MAX):
            return False
        self._states[layer] = state
        if not state.startswith("Extracting") and (size := re.search(_SIZES, state)):
            unit = (1024 if size[3] else 1000) ** " KMGT".index(size[2].upper() or " ")
            self._bytes[layer] = int(float(size[1][:20]) * unit)
        return True

    def __str__(self) -> str:
        if not self._states:
            return "contacting the registry"
        done = sum(state.startswith(_COMPLETE) for state in self._states.values())
        return f"{done} of {len(self._states)} layers, {format_bytes(sum(self._bytes.values()))} received"


def one_line(message: str) -> str:
    """Shorten an engine's message, keeping its end, where the cause is."""
    text = " ".join(re.sub(_ESCAPE, "", message).split())
    text = re.sub(r"^(?:docker: )?(?:Error(?: response from daemon)?: )?", "", text)
    text = "".join(char if char.isprintable() else "?" for char in text)
    return text if len(text) <= MESSAGE_CHARS_MAX else f"…{text[1 - MESSAGE_CHARS_MAX :]}"


def pull_failure(reference: str, node: str, message: str) -> Reason:
    text = f"cannot pull {reference} on {node}: {one_line(message)}"
    if _is_disk_full(message):
        return _disk_full(text)
    return Reason(
        code=IMAGE_UNAVAILABLE.code if re.search(_UNAVAILABLE, message, re.I) else PULL_FAILED.code, text=text
    )


def start_failure(message: str, *, program: str = "", has_secrets: bool = False) -> Reason:
    """Explain why an engine did not run a container's command, whose first word is `program`, or lost track of it."""
    text = one_line(message)
    if needed := re.search(r"unsatisfied condition: cuda>=([0-9.]{1,8}[0-9])", message):
        hint = f"add --cuda {needed[1]}, use an image for an older CUDA, or upgrade the driver"
        return ENGINE_FAILED.reason(f"the image needs CUDA {needed[1]}, but the driver is older", hint=hint)
    if program != program_name(program) and re.search(_BAD_COMMAND, message, re.I):
        # The engine quotes the whole word, which is a command line and may hold a secret.
        text = f"the image has no program {program_name(program) + ' …'!r}: pass each argument separately"
    if _is_disk_full(message):
        return _disk_full(text)
    if re.search(_BAD_COMMAND, message, re.I):
        if has_secrets and not message.startswith(_WRAPPER_PREFIX):
            text = f"cannot execute the image's /bin/sh, which a container with secrets needs: {text}"
            return BAD_COMMAND.reason(text, hint="use an image that has /bin/sh, or omit --secret")
        hint = "name a program that the image has after --; --setup needs /bin/sh there"
        if re.search("is a directory|permission denied", message, re.I):
            hint = "the first word after -- is the program; to pass a model's path, name the server before it"
        return BAD_COMMAND.reason(f"cannot execute the command in the container: {text}", hint=hint)
    if re.search(r"workdir|chdir to cwd", message):
        return BAD_WORKDIR.reason(text, hint="with --image, --workdir is a directory in the container")
    hint = _CDI_HINT if re.search(r"CDI|could not select device driver", message) else ""
    return ENGINE_FAILED.reason(f"the container engine failed: {text}", hint=hint)


def _is_disk_full(message: str) -> bool:
    return re.search("no space left on device|disk quota exceeded", message, re.I) is not None


def _disk_full(text: str) -> Reason:
    hint = (
        "free space in the engine's storage on the node, for example with `podman image prune` or `docker image prune`"
    )
    return DISK_FULL.reason(text, hint=hint)
