"""Keep the last lines of a log as a terminal would show them: a progress bar is one line, in its last state.

A bar with 10,000 steps is a single line of 700 kB, which arrives in parts. All other lines stay exact.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from gpulayer.api.logs.interleave import LogLineJson
from gpulayer.model.terminal_text import abridged, as_displayed

_COLUMNS_MAX = 8192


class ShownTail:
    def __init__(self, count: int) -> None:
        self._lines: deque[LogLineJson] = deque(maxlen=count)
        self._open_bars: dict[tuple[object, ...], LogLineJson] = {}

    def extend(self, lines: Iterable[LogLineJson]) -> None:
        for line in lines:
            source = (line["replica"], line["attempt"], line["run"], line["stream"])
            begun = self._open_bars.pop(source, None)
            is_long_text = len(line["text"]) > _COLUMNS_MAX and not _is_redrawn(line["text"])
            if begun is not None and not is_long_text:
                with suppress(ValueError):  # other streams may have pushed it out
                    self._lines.remove(begun)
                line = _with_text(line, begun["text"] + line["text"])
            if line["kind"] == "output" and _is_redrawn(line["text"]):
                line = _with_text(line, _shortened(line["text"]))
                if line.get("partial"):
                    self._open_bars[source] = line
            self._lines.append(line)

    def lines(self, *, more_follow: bool) -> list[LogLineJson]:
        continued = list(self._open_bars.values()) if more_follow else []
        return [line if line in continued else _finished(line) for line in self._lines]


def _is_redrawn(text: str) -> bool:
    return "\r" in text.removesuffix("\r")


def _shortened(text: str) -> str:
    """Return a text that draws the same, and leaves the cursor at the same place."""
    earlier, _, last = text.rpartition("\r")
    return f"\r{as_displayed(abridged(earlier, _COLUMNS_MAX), _COLUMNS_MAX)}\r{last}"


def _finished(line: LogLineJson) -> LogLineJson:
    text = line["text"]
    return _with_text(line, as_displayed(text, len(text))) if _is_redrawn(text) else line


def _with_text(line: LogLineJson, text: str) -> LogLineJson:
    changed: LogLineJson = {**line, "text": text}
    changed.pop("base64", None)
    return changed
