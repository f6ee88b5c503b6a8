"""The other targets of a route that one request may still go to, and the choice among them. No I/O.

A target that is left without having got the request can have it later, if it becomes ready first. That happens once,
so a request makes at most two visits to each target.
"""

from collections.abc import Callable, Iterable

from gpulayer.gateway.routing.destination import Destination


class Alternatives:
    __slots__ = ("_is_return", "_skipped", "_untried")

    def __init__(self, others: Iterable[Destination]) -> None:
        self._untried = list(others)
        self._skipped: list[Destination] = []
        self._is_return = False
        """The request is at a target that it had skipped."""

    def __bool__(self) -> bool:
        return bool(self._untried or self._skipped)

    def ready(self) -> Destination | None:
        """Return the first target that answers at its usual speed."""
        targets = (*self._skipped, *self._untried)
        return next((each for each in targets if each.service.has_replica and not each.service.is_on_cpu), None)

    def _on_cpu(self) -> Destination | None:
        return next((each for each in self._skipped if each.service.spec.may_use_cpu), None)

    def promising(self) -> Destination | None:
        """Return the first untried target that is not failing."""
        return next((each for each in self._untried if not each.service.is_failing), None)

    def keep_only(self, is_allowed: Callable[[Destination], bool]) -> None:
        self._untried = list(filter(is_allowed, self._untried))
        self._skipped = list(filter(is_allowed, self._skipped))

    def take(self, skipped: Destination | None) -> Destination | None:
        """Return the next target, if there is one. `skipped` is the current one, unless it has failed the request."""
        found = self.ready() or self.promising() or self._on_cpu() or next(iter(self._untried), None)
        if found is not None:
            if skipped is not None and not self._is_return:
                self._skipped.append(skipped)
            self._is_return = any(each is found for each in self._skipped)
            self.keep_only(lambda each: each is not found)
        return found

    def take_for_long_prompt(self) -> Destination | None:
        """Return a ready target, or else the main one if it is worth waiting for. The request then stays there."""
        if self.ready() is not None:
            return self.take(None)
        for each in (*self._skipped, *self._untried):
            if each.is_main and not each.service.is_failing:
                self.keep_only(lambda _: False)
                return each
        return None
