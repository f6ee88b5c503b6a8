"""Hide secret values in output that leaves the cluster. Pure."""

from collections.abc import Iterable

MASK = "***"
# Any piece of this length is hidden, because programs wrap, shorten and quote the values that they print.
PIECE_CHARS = 8


class Masker:
    def __init__(self, values: Iterable[str]) -> None:
        self._pieces: set[str] = set()
        for value in values:
            lines = [line.strip() for line in value.splitlines() if line.strip()]
            # The short lines of a long value, such as the braces of a JSON key, are no secret.
            for line in [line for line in lines if len(line) >= PIECE_CHARS] or lines:
                last_start = max(0, len(line) - PIECE_CHARS)
                self._pieces.update(line[start : start + PIECE_CHARS] for start in range(last_start + 1))
        self._lengths = {len(piece) for piece in self._pieces}

    def masked(self, line: str, chars_max: int) -> str:
        """Return the beginning of a line, with MASK in place of each run of hidden characters."""
        shown = min(len(line), chars_max)
        hidden: set[int] = set()
        for start in range(shown):
            for length in self._lengths:
                if line[start : start + length] in self._pieces:
                    hidden.update(range(start, start + length))
        parts = []
        for position in range(shown):
            if position not in hidden:
                parts.append(line[position])
            elif position - 1 not in hidden:
                parts.append(MASK)
        return "".join(parts)[:chars_max]
