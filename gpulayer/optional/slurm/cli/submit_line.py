"""Write a translated job as a `gpulayer submit` line, for --dry-run. Pure."""

import shlex
from collections.abc import Mapping
from typing import Any

from gpulayer.optional.slurm.cli.payload import RUNNER_VARIABLE


def submit_line(keys: Mapping[str, Any], runner_path: str) -> str:
    """Return the command line, for bash, that submits the job."""
    words = ["gpulayer", "submit"]
    for key, value in keys.items():
        if key != "command":
            option = "--" + key.replace("_", "-")
            for each in value if isinstance(value, list) else [value]:
                words.append(option if each is True else f"{option}={_quoted(str(each))}")
    words.append(f'--env={RUNNER_VARIABLE}="$(cat {_quoted(runner_path)})"')
    return " ".join([*words, "--", *map(_quoted, keys["command"])])


def _quoted(word: str) -> str:
    """Quote a word in ASCII, so that the line means the same in every locale."""
    if word.isascii() and word.isprintable():
        return shlex.quote(word)
    escapes = {"\n": r"\n", "\t": r"\t", "\\": r"\\", "'": r"\'"}
    parts = (
        escapes.get(char)
        or (char if " " <= char <= "~" else "".join(rf"\x{byte:02x}" for byte in char.encode(errors="surrogateescape")))
        for char in word
    )
    return f"$'{''.join(parts)}'"
