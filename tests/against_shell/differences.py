"""The intended differences between `gpulayer run COMMAND` and COMMAND in a shell. The manual shows the same list.

Each entry removes from an outcome what may differ, or adjusts the shell's command. Everything else must be equal.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.against_shell.scripts import Case


@dataclass(frozen=True)
class File:
    kind: str
    mode: int
    links: int
    content: bytes
    """For a symbolic link, its target."""


@dataclass(frozen=True)
class Outcome:
    code: int
    has_succeeded: bool
    """For a job, whether that is its final state."""
    stdout: bytes
    stderr: bytes
    files: dict[str, File]

    def without_text(self, pattern: str) -> Outcome:
        """Remove a pattern from the output, and from the files, to which the output may have been redirected."""

        def clean(text: bytes) -> bytes:
            return re.sub(pattern.encode(), b"", text, flags=re.MULTILINE)

        files = {name: replace(file, content=clean(file.content)) for name, file in self.files.items()}
        return replace(self, stdout=clean(self.stdout), stderr=clean(self.stderr), files=files)

    def without_files(self, directory: str) -> Outcome:
        return replace(self, files={name: file for name, file in self.files.items() if not name.startswith(directory)})


@dataclass(frozen=True)
class Difference:
    text: str
    hide: Callable[[Outcome], Outcome] = lambda outcome: outcome
    prefix: Callable[[Case], str] = lambda _: ""
    """What the shell gets in place of `gpulayer run`."""


def _of_variables(text: str) -> Difference:
    """Exactly the variables that the text names may differ."""
    names = "|".join(re.findall(r"`([A-Z_*]+)`", text)).replace("*", r"\w+")
    return Difference(text, lambda outcome: outcome.without_text(rf"(?:{names})=.*\n"))


def _without_own_messages(outcome: Outcome) -> Outcome:
    # The shell has messages of its own, for a command that it cannot start or that a signal has killed.
    of_shell = r"typed: \d+: .*|Terminated|Killed|Hangup"
    return outcome.without_text(rf"(?:(?:gpulayer|note|hint|warning): .*|{of_shell})\n")


def _without_work_after_a_failure(outcome: Outcome) -> Outcome:
    return outcome if outcome.code == 0 else outcome.without_files("runs/")


def _bash_without_first_line(case: Case) -> str:
    is_started_directly = "$RUN ./job.sh" in case.line
    return "/bin/bash" if is_started_directly and not case.files["job.sh"].startswith("#!") else ""


DIFFERENCES = (
    Difference("If you edit its code while it waits, the job is held."),
    Difference(
        "gpulayer writes its own messages to standard error, also in place of the shell's, such as `not found`.",
        _without_own_messages,
    ),
    _of_variables(
        "gpulayer sets variables for the job and its GPUs: `GPULAYER_*`, `CUDA_VISIBLE_DEVICES`, "
        "`CUDA_DEVICE_ORDER`, `ROCR_VISIBLE_DEVICES`, `HIP_VISIBLE_DEVICES`, `PYTHONUNBUFFERED`, and for torchrun "
        "`MASTER_ADDR`, `MASTER_PORT`, `NODE_RANK`, `NNODES` and `PET_*`."
    ),
    _of_variables("The [variables of your login session](#variables), such as `DISPLAY`, are not passed on."),
    Difference("A script without a `#!` line is run by bash, whatever your shell is.", prefix=_bash_without_first_line),
    Difference(
        "[Background processes](#background-processes) that only wait, such as an upload loop, are stopped.",
        lambda outcome: outcome.without_files("synced/"),
    ),
    Difference("If the command fails, all of its background processes are stopped.", _without_work_after_a_failure),
    Difference(
        "What a background process prints after `run` has returned goes only to `job logs`, unless it is redirected.",
        lambda outcome: outcome.without_text(r"background runs/\d+ has ended\n"),
    ),
)


def without_intended(outcome: Outcome) -> Outcome:
    for difference in DIFFERENCES:
        outcome = difference.hide(outcome)
    return outcome


def prefix_in_shell(case: Case) -> str:
    return "".join(difference.prefix(case) for difference in DIFFERENCES)
