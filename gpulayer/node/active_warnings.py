"""Hold a node's active warnings. A warning expires unless its source repeats it."""

from collections.abc import Hashable

# Gossip and links repeat a warning every 300 s.
LASTS_SECONDS = 660.0
WARNINGS_MAX = 16


class ActiveWarnings:
    """At most WARNINGS_MAX warnings, by subject. When full, the one that expires first is dropped."""

    def __init__(self) -> None:
        self._warnings: dict[Hashable, tuple[float, str]] = {}

    def set(self, about: Hashable, text: str, now: float, *, lasts: float = LASTS_SECONDS) -> bool:
        """Set or replace the warning about a subject, and return whether it is new."""
        is_news = about not in self._warnings or self._warnings[about][0] <= now
        self._warnings[about] = now + lasts, text
        if len(self._warnings) > WARNINGS_MAX:
            del self._warnings[min(self._warnings, key=lambda each: self._warnings[each][0])]
        return is_news

    def end(self, about: Hashable) -> None:
        self._warnings.pop(about, None)

    def texts(self, now: float) -> tuple[str, ...]:
        self._warnings = {about: warning for about, warning in self._warnings.items() if now < warning[0]}
        return tuple(dict.fromkeys(text for _, text in self._warnings.values()))
