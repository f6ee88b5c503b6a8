"""Read the messages of `gpulayer chat` from its arguments, a pipe or a terminal."""

import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
lazy import readline

from gpulayer.cli.render import note
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import format_bytes
from gpulayer.system import console

_ENDINGS = ("/bye", "/exit", "/quit")
# About a million tokens.
_MESSAGE_BYTES_MAX = 4 * 2**20
# The lines of a paste follow each other sooner than a person types.
_PASTE_GAP_SECONDS = 0.03


def messages_of(words: Sequence[str]) -> Iterator[str]:
    """Return the one message that the arguments give, or else those of a conversation. Raises InvalidRequest."""
    return iter([_question(words)]) if words else _conversation()


def _question(words: Sequence[str]) -> str:
    # Between other words, a dash is a minus sign or punctuation.
    if not console.is_terminal(0):
        if words[-1] == "-":
            return _paragraphs(" ".join(words[:-1]), _piped_text())
        if words[0] == "-":
            return _paragraphs(_piped_text(), " ".join(words[1:]))
    # A `while read` loop relies on the pipe staying unread.
    if _has_piped_input():
        note("note: standard input is not read; add - as the last argument to send it with the question")
    return " ".join(words)


def _paragraphs(*texts: str) -> str:
    return "\n\n".join(text for text in texts if text)


def _has_piped_input() -> bool:
    if sys.stdin is None:  # it is closed
        return False
    mode = os.fstat(0).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISREG(mode)


def _piped_text() -> str:
    content = b"" if sys.stdin is None else sys.stdin.buffer.read(_MESSAGE_BYTES_MAX + 1)
    if len(content) > _MESSAGE_BYTES_MAX:
        problem = f"standard input has more than {format_bytes(_MESSAGE_BYTES_MAX)}"
        raise InvalidRequest(problem, hint="send a part of it, as with tail -n 200")
    if not content.strip():
        raise InvalidRequest("standard input is empty", hint="remove the -, or add 2>&1 to pipe a command's errors")
    return content.decode(errors="replace").rstrip()


def _conversation() -> Iterator[str]:
    for text in _typed_messages() if console.is_terminal(0) else sys.stdin:
        message = text.strip()
        if message in _ENDINGS:
            return
        if message:
            yield message


def _typed_messages() -> Iterator[str]:
    """Yield each line or paste. Where a paste is not bracketed, its lines are known by arriving together."""
    _enable_editing()
    while True:
        message = ""
        try:
            message = input("> ")
            while len(message) < _MESSAGE_BYTES_MAX and console.has_input(_PASTE_GAP_SECONDS):
                message += "\n" + input()
        except EOFError:
            yield message
            return
        yield message


def _enable_editing() -> None:
    if sys.platform != "win32":
        with suppress(ImportError):
            # Python turns bracketed pastes off. libedit has none.
            if "libedit" not in (readline.__doc__ or "") and console.term() not in ("", "dumb"):
                readline.parse_and_bind("set enable-bracketed-paste on")
