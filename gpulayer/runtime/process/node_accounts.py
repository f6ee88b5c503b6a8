"""Resolve the accounts of jobs without blocking the daemon, and keep the list of the users that this node refuses."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from gpulayer.model.nodes.accounts import Accounts
from gpulayer.runtime.process.account_lookup import AccountSettings, NoAccount, account_of, switch_error
from gpulayer.runtime.ticks import next_tick
from gpulayer.shim.account import Account

# How long an account is cached, and how often a refused user is looked up again.
RECHECK_SECONDS = 10.0
LOOKUP_SECONDS_MAX = 10.0
# The most threads that a hung directory server may hold.
LOOKUPS_MAX = 4
# The list is part of the node's record. A user who has dropped out of it is added again by the next refusal.
REFUSED_MAX = 32
# The leader places a refused replica here again until it has committed the list, which can take 10 s. The first
# refusal of a user and the later ones therefore wait this long.
FIRST_REFUSAL_SECONDS = 0.5
LATER_REFUSAL_SECONDS = 3.0


class NodeAccounts:
    """`changed` is called when `state` or `warnings` has changed."""

    def __init__(self, settings: AccountSettings, changed: Callable[[], None], *, image_error: str = "") -> None:
        self._settings = settings
        self._changed = changed
        self._image_error = image_error
        self._error = switch_error()
        self._found: dict[str | None, Account | None] = {}
        self._refused: dict[str | None, str] = {}
        """The reason for each user, oldest first. None stands for `run_as`."""
        self._lookups = trio.CapacityLimiter(LOOKUPS_MAX)

    @property
    def has_run_as(self) -> bool:
        return bool(self._settings.run_as)

    @property
    def state(self) -> Accounts:
        refused = sorted((user, why) for user, why in self._refused.items() if user is not None)
        return Accounts(error=self._error, refused=() if self._error else tuple(refused), image_error=self._image_error)

    @property
    def warnings(self) -> tuple[str, ...]:
        why = self._refused.get(None)
        return (f"jobs cannot start as supervision.run_as: {why}",) if why else ()

    def applies_to(self, user: str | None) -> bool:
        """Return whether a job with this `user` needs an account."""
        return user is not None or bool(self._settings.run_as)

    async def resolve(self, user: str | None) -> Account | None:
        """Return the account for a job with this `user`, or None for the daemon's own. Raises NoAccount."""
        if user in self._found:
            return self._found[user]
        pause = LATER_REFUSAL_SECONDS if user in self._refused else FIRST_REFUSAL_SECONDS
        try:
            return await self._look_up(user)
        except NoAccount:
            await trio.sleep(0 if user is None else pause)
            raise

    async def find(self, user: str | None) -> Account | None:
        """Like `resolve`, but without the pause that a refused replica needs."""
        if not self.applies_to(user):
            return None
        return self._found[user] if user in self._found else await self._look_up(user)

    async def run(self) -> None:
        """Notice new and changed accounts, until cancelled."""
        while True:
            self._found.clear()
            for user in dict.fromkeys([*self._refused, *([None] if self._settings.run_as else [])]):
                with suppress(NoAccount):
                    await self._look_up(user)
            await next_tick(RECHECK_SECONDS)

    async def _look_up(self, user: str | None) -> Account | None:
        try:
            with trio.fail_after(LOOKUP_SECONDS_MAX):
                account = await trio.to_thread.run_sync(
                    account_of, user, self._settings, limiter=self._lookups, abandon_on_cancel=True
                )
            if account is not None and self._error:
                raise NoAccount(self._error)
        except (NoAccount, OSError, trio.TooSlowError) as error:
            why = str(error) if isinstance(error, NoAccount) else "the user database does not respond"
            if self._refused.get(user) != why:
                self._refused = dict([*self._refused.items(), (user, why)][-REFUSED_MAX:])
                self._changed()
            raise NoAccount(why) from None
        self._found[user] = account
        if self._refused.pop(user, None):
            self._changed()
        return account
