"""Resolve the accounts of jobs without blocking the daemon, and keep the list of the users that this node refuses."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from gpulayer.core.views.account_outlook import AccountFacts
from gpulayer.model.access.created_accounts import AccountOffer
from gpulayer.model.nodes.accounts import Accounts
from gpulayer.runtime.process.account_lookup import (
    AccountSettings,
    NoAccount,
    UidTaken,
    account_of,
    facts_of,
    is_name_taken,
    is_root,
    switch_error,
)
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


class _Refusal(NamedTuple):
    why: str
    offer: AccountOffer | None
    taken_uid: int = 0


class NodeAccounts:
    """`changed` is called when `state` or `warnings` has changed."""

    def __init__(self, settings: AccountSettings, changed: Callable[[], None], *, image_error: str = "") -> None:
        self._settings = settings
        self._changed = changed
        self._image_error = image_error
        self._error = switch_error()
        self.runs_jobs_as_root = is_root() and settings.run_as in ("", "root")
        self._found: dict[tuple[str | None, AccountOffer | None], Account | None] = {}
        self._refused: dict[str | None, _Refusal] = {}
        """The reason for each user, oldest first. None stands for `run_as`."""
        self._lookups = trio.CapacityLimiter(LOOKUPS_MAX)
        self.uids_version: Callable[[], int] = lambda: 0
        """Returns the version of the cluster's setting that creates accounts, or 0 while it is off."""

    @property
    def has_run_as(self) -> bool:
        return bool(self._settings.run_as)

    @property
    def state(self) -> Accounts:
        if self._error:
            return Accounts(error=self._error, image_error=self._image_error)
        refused = sorted((user, refusal.why) for user, refusal in self._refused.items() if user is not None)
        taken_uids = sorted(refusal.taken_uid for refusal in self._refused.values() if refusal.taken_uid)
        return Accounts(refused=tuple(refused), image_error=self._image_error, taken_uids=tuple(taken_uids))

    @property
    def warnings(self) -> tuple[str, ...]:
        refusal = self._refused.get(None)
        return (f"jobs cannot start as supervision.run_as: {refusal.why}",) if refusal else ()

    def applies_to(self, user: str | None) -> bool:
        """Return whether a job with this `user` needs an account."""
        return user is not None or bool(self._settings.run_as)

    async def resolve(self, user: str | None, offer: AccountOffer | None = None) -> Account | None:
        """Return the account for a job with this `user`, or None for the daemon's own. Raises NoAccount."""
        if (user, offer) in self._found:
            return self._found[user, offer]
        pause = LATER_REFUSAL_SECONDS if user in self._refused else FIRST_REFUSAL_SECONDS
        try:
            return await self._look_up(user, offer)
        except NoAccount:
            await trio.sleep(0 if user is None else pause)
            raise

    async def find(self, user: str | None) -> Account | None:
        """Like `resolve`, but it creates no account, and lacks the pause that a refused replica needs."""
        if not self.applies_to(user):
            return None
        if (user, None) in self._found:
            return self._found[user, None]
        if user is not None and self.uids_version():
            # A recorded refusal would keep away the placement that brings her uid.
            return await self._read_database(user, None)
        return await self._look_up(user, None)

    async def facts(self, users: Sequence[str]) -> dict[str, AccountFacts]:
        """Describe this node's accounts for each user. The caller bounds the wait."""

        def describe(user: str) -> AccountFacts:
            if not self._error:
                return facts_of(user, self._settings)
            return AccountFacts(is_name_taken=is_name_taken(user), problem=self._error, creation_problem=self._error)

        return await trio.to_thread.run_sync(
            lambda: {user: describe(user) for user in users}, limiter=self._lookups, abandon_on_cancel=True
        )

    async def run(self) -> None:
        """Notice new and changed accounts, until cancelled."""
        while True:
            self._found.clear()
            self._forget_outdated_refusals()
            offers = {user: refusal.offer for user, refusal in self._refused.items()}
            if self._settings.run_as:
                offers[None] = None
            for user, offer in offers.items():
                with suppress(NoAccount):
                    await self._look_up(user, offer)
            await next_tick(RECHECK_SECONDS)

    def _forget_outdated_refusals(self) -> None:
        """After a change of the cluster's setting, only a new placement can tell which uid a user has."""
        for user, refusal in list(self._refused.items()):
            version_then = 0 if refusal.offer is None else refusal.offer.version
            if user is not None and version_then != self.uids_version():
                del self._refused[user]
                self._changed()

    async def _look_up(self, user: str | None, offer: AccountOffer | None) -> Account | None:
        try:
            account = await self._read_database(user, offer)
        except NoAccount as error:
            taken_uid = offer.uid if offer is not None and isinstance(error, UidTaken) else 0
            refusal = _Refusal(str(error), offer, taken_uid)
            if self._refused.get(user) != refusal:
                self._refused = dict([*self._refused.items(), (user, refusal)][-REFUSED_MAX:])
                self._changed()
            raise
        self._found[user, offer] = account
        if self._refused.pop(user, None):
            self._changed()
        return account

    async def _read_database(self, user: str | None, offer: AccountOffer | None) -> Account | None:
        if offer is not None and self._error:  # it must not create an account that it cannot use
            raise NoAccount(self._error)
        try:
            with trio.fail_after(LOOKUP_SECONDS_MAX):
                account = await trio.to_thread.run_sync(
                    account_of, user, self._settings, offer, limiter=self._lookups, abandon_on_cancel=True
                )
        except OSError, trio.TooSlowError:
            raise NoAccount("the user database does not respond") from None
        if account is not None and self._error:
            raise NoAccount(self._error)
        return account
