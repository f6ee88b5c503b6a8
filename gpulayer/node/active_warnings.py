"""Hold a node's active warnings. A warning expires unless its source repeats it."""

from __future__ import annotations

from collections.abc import Hashable

# Gossip and links repeat a warning every 300 s.
LASTS_SECONDS = 660.0
WARNINGS_MAX = 16


class ActiveWarnings:
    """At most WARNINGS_MAX warnings, by subject. When full, the one that expires first is dropped."""

    def __init__(self) -> None:
        self._said: dict[Hashable, tuple[float, str]] = {}

    def say(self, about: Hashable, text: str, now: float, *, lasts: float = LASTS_SECONDS) -> bool:
        """Set or replace the warning about a subject, and return whether it is new."""
        is_news = about not in self._said or self._said[about][0] <= now
        self._said[about] = now + lasts, text
        if len(self._said) > WARNINGS_MAX:
            del self._said[min(self._said, key=lambda each: self._said[each][0])]
        return is_news

    def end(self, about: Hashable) -> None:
        self._said.pop(about, None)

    def texts(self, now: float) -> tuple[str, ...]:
        self._said = {about: said for about, said in self._said.items() if now < said[0]}
        return tuple(dict.fromkeys(text for _, text in self._said.values()))
