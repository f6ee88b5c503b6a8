"""What a node warns of, as long as it is so: who finds something wrong says it again while it lasts."""

from __future__ import annotations

from collections.abc import Hashable

# Gossip and links say the same thing again after 300 s.
LASTS_SECONDS = 660.0
WARNINGS_MAX = 16


class Warnings:
    """Those that last longest; what has not been said for a while is over. `now`: seconds of any one clock."""

    def __init__(self) -> None:
        self._said: dict[Hashable, tuple[float, str]] = {}

    def say(self, about: Hashable, text: str, now: float, *, lasts: float = LASTS_SECONDS) -> bool:
        """In place of what was said about the same -> whether nothing was."""
        is_news = about not in self._said or self._said[about][0] <= now
        self._said[about] = now + lasts, text
        if len(self._said) > WARNINGS_MAX:
            del self._said[min(self._said, key=lambda each: self._said[each][0])]
        return is_news

    def end(self, about: Hashable) -> None:
        """It is not so any more."""
        self._said.pop(about, None)

    def texts(self, now: float) -> tuple[str, ...]:
        self._said = {about: said for about, said in self._said.items() if now < said[0]}
        return tuple(dict.fromkeys(text for _, text in self._said.values()))
