"""Decide once which Unix account an attempt runs as. attempt.json keeps the decision for later daemons."""

from gpulayer.model.access.created_accounts import CREATE_HINT, AccountOffer
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import NO_ACCOUNT, SPAWN_FAILED
from gpulayer.runtime.process.account_lookup import NoAccount
from gpulayer.runtime.process.node_accounts import NodeAccounts
from gpulayer.runtime.process.shim_link import Json
from gpulayer.shim.account import Account, parse_account


class RunAccount:
    """Nothing may be executed for a job unless `is_decided` holds for its `user`."""

    def __init__(self, accounts: NodeAccounts) -> None:
        self._accounts = accounts
        self._decided_for: tuple[str | None] | None = None
        self.account: Account | None = None
        """None: the daemon's own."""

    def is_decided(self, user: str | None) -> bool:
        if self._decided_for is None:
            return not self._accounts.applies_to(user)
        return self._decided_for == (user,) and (user is None or self.account is not None)

    def restore(self, content: Json | None) -> None:
        """Take the decision from attempt.json, unless the file is missing or damaged."""
        if content and self._decided_for is None:
            try:
                self.account = parse_account(content.get("account"))
            except ValueError:
                return
            self._decided_for = (content.get("user"),)

    @property
    def recorded(self) -> Json:
        """The keys for attempt.json."""
        if self.account is None or self._decided_for is None:
            return {}
        return {"user": self._decided_for[0], "account": self.account._asdict()}

    async def decide(self, user: str | None, node: str, offer: AccountOffer | None = None) -> Reason | None:
        """Return why the attempt cannot run on this node, or None."""
        try:
            if self._decided_for is None:
                self.account = await self._accounts.resolve(user, offer)
                self._decided_for = (user,)
            if not self.is_decided(user):
                raise NoAccount("the sandbox was created for another user")
        except NoAccount as error:
            if user is None:
                hint = f"fix supervision.run_as on {node}; gpulayer doctor checks it"
                return SPAWN_FAILED.reason(f"cannot switch to run_as on {node}: {error}", hint=hint)
            hint = f"ask an administrator for a Unix account on {node}, or to run `{CREATE_HINT}`"
            return NO_ACCOUNT.reason(f"cannot run jobs of {user} on {node}: {error}", hint=hint)
        return None
