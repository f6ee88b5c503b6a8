"""Decide under which Unix account an attempt runs, and which volumes its container may mount."""

from contextlib import suppress

import trio
from msgspec.structs import replace

from gpulayer.core.replica.messages import Order, StartRefused
from gpulayer.model.access.created_accounts import AccountOffer, account_name
from gpulayer.model.nodes.accounts import ROOT_HINT
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import NO_ACCOUNT
from gpulayer.runtime.process.account_lookup import is_root
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.start.container import check_volumes
from gpulayer.runtime.process.start.directory import holder_for
from gpulayer.shim.account import parse_account


class AccountChoice:
    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self.volume_problems: dict[str, str] = {}
        """For each volume of a container, why it cannot be mounted for the account. The text is empty if it can."""

    async def require(self, run: int, order: Order) -> Reason | StartRefused | None:
        """Choose the account for a run. A node that lacks the account refuses the run, because another may have it."""
        if failure := await self.choose(run, order):
            return StartRefused(run=run, reason=failure) if failure.code == NO_ACCOUNT.code else failure
        if order.spec.needs_account and self._context.runs_as.account is None:
            node = self._context.node.name
            text = f"{node} would run it as its daemon, but the job that submitted it has a less privileged account"
            return NO_ACCOUNT.reason(text, hint="set supervision.run_as on every node")
        # The leader may not know yet that this daemon has restarted as root.
        if order.spec.requirements.avoids_root and self._context.runs_as.account is None and is_root():
            return NO_ACCOUNT.reason(f"{self._context.node.name} would run it as root", hint=ROOT_HINT)
        return None

    async def choose(self, run: int, order: Order) -> Reason | None:
        """Return why the attempt has no account, or None. An attempt with a sandbox keeps the account that it had."""
        context = self._context
        user = order.spec.requirements.user
        mounted = () if order.spec.image is None else order.spec.requirements.volume_names
        context.runs_as.restore(context.content or context.host.sandboxes.read_attempt(context.id))

        async def look_up() -> Reason | None:
            if failure := await context.runs_as.decide(user, context.node.name, self._offer(order)):
                return failure
            if context.runs_as.account is not None and mounted:
                found = await trio.to_thread.run_sync(
                    check_volumes, context.node.volumes, mounted, abandon_on_cancel=True
                )
                error = await context.sources.images.volume_error()
                self.volume_problems = {name: problem or error for name, problem in found.items()}
            return None

        if context.runs_as.is_decided(user) and (context.runs_as.account is None or not mounted):
            return None
        return await context.until_stopped(run, look_up, "its account was being looked up")

    def _offer(self, order: Order) -> AccountOffer | None:
        """Insist on the created account that owns an inherited directory, even if its user has got another since."""
        offer = order.assignment.account_offer
        holder = holder_for(self._context, order)
        if offer is None or holder is None:
            return offer
        earlier = self._context.host.sandboxes.read_attempt(holder) or {}
        with suppress(ValueError):
            account = parse_account(earlier.get("account"))
            is_same_user = earlier.get("user") == order.spec.requirements.user
            if account is not None and is_same_user and account.name == account_name(account.uid):
                return replace(offer, uid=account.uid, rank="first")
        return offer
