"""Deliver each destination's outbox from the leader. Every destination has its own task, so none waits for another."""

import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

import httpx
import structlog
import trio

from gpulayer import __version__
from gpulayer.core.cluster.commands import NoticesDelivered
from gpulayer.model.errors import GpulayerError
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.notification import Destination, Details, Notice, Outbox
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.system.outbound import outbound
from gpulayer.wire.webhook import request_of

log = structlog.get_logger()

REQUEST_SECONDS_MAX = 10.0
# The pause after a request doubles for as long as there is more to send, which summarizes a storm.
FIRST_PAUSE_SECONDS = 1.0
STORM_PAUSE_SECONDS_MAX = 60.0
RETRY_PAUSE_SECONDS_MAX = 300.0

DetailsOf: TypeAlias = Callable[[str, Sequence[Notice]], Awaitable[Mapping[str, Details]]]
"""Returns the details of notices for the destination with a name, by their ids, within a bounded time."""
type SecretOf = Callable[[str, str], str | None]
"""Returns the value of a secret, given its owner and its name."""
type _Settings = tuple[Destination, tuple[int, ...]]
"""A destination, and the versions of its secrets."""


class Notifier:
    def __init__(self, raft: RaftServer, secret: SecretOf, details: DetailsOf, env: Mapping[str, str]) -> None:
        self._raft = raft
        self._secret = secret
        self._details = details
        self._env = env
        self._tasks: dict[_Settings, trio.CancelScope] = {}
        self._hurried: dict[str, trio.Event] = {}
        """By destination: set to end the pause after its latest request."""
        self.problems: dict[str, str] = {}
        """By destination: why the last request failed."""

    async def run(self) -> None:
        """A destination that changes, also through a secret, gets a new task, and so a new try at once."""
        seen = ClusterState()
        async with trio.open_nursery() as nursery:
            while True:
                seen = await self._raft.state.wait_for(partial(_may_differ, seen))
                wanted = {_settings(seen, each) for each in seen.destinations.values()}
                for gone in self._tasks.keys() - wanted:
                    self._tasks.pop(gone).cancel()
                    self.problems.pop(gone[0].name, None)
                    self._hurried.pop(gone[0].name, None)
                for new in wanted - self._tasks.keys():
                    self._tasks[new] = trio.CancelScope()
                    nursery.start_soon(self._serve, new[0], self._tasks[new])

    def send_now(self, name: str) -> None:
        """End a destination's pause, and forget its problem, so that a test reports the result of a new request."""
        self.problems.pop(name, None)
        if name in self._hurried:
            self._hurried[name].set()

    async def _serve(self, destination: Destination, scope: trio.CancelScope) -> None:
        name = destination.name
        pause = FIRST_PAUSE_SECONDS
        state = self._raft.state
        with scope:
            while True:
                if not _has_news(state.value, name):
                    await state.wait_for(lambda new: _has_news(new, name))
                    pause = FIRST_PAUSE_SECONDS
                hurried = self._hurried[name] = trio.Event()
                if problem := await self._delivered(destination, state.value.outboxes.get(name, Outbox())):
                    if self.problems.get(name) != problem:
                        log.warning("notification.not_delivered", destination=name, reason=problem)
                    self.problems[name] = problem
                else:
                    self.problems.pop(name, None)
                pause = min(pause, RETRY_PAUSE_SECONDS_MAX if problem else STORM_PAUSE_SECONDS_MAX)
                with trio.move_on_after(pause):
                    await hurried.wait()
                pause = FIRST_PAUSE_SECONDS if hurried.is_set() else 2 * pause

    async def _delivered(self, destination: Destination, outbox: Outbox) -> str:
        """Send an outbox and record that. Return the problem, which never has the URL, or an empty string."""
        try:
            details = await self._details(destination.name, outbox.notices)
            if problem := await send(destination, outbox, self._secret, details, self._env):
                return problem
            await self._raft.propose(
                NoticesDelivered(
                    destination=destination.name,
                    deliveries=outbox.deliveries,
                    count=len(outbox.notices),
                    omitted=outbox.omitted,
                )
            )
        except GpulayerError as error:
            return error.message
        return ""


async def send(
    destination: Destination, outbox: Outbox, secret: SecretOf, details: Mapping[str, Details], env: Mapping[str, str]
) -> str:
    """Send an outbox once. Return the problem, which never has the URL, or an empty string.

    `details` is by notice id, and may be empty. `env` is the node's `[env]`.
    """

    def value(name: str) -> str | None:
        return secret(destination.owner, name) if name else None

    try:
        url = value(destination.webhook_secret) or destination.webhook
        headers, body = request_of(outbox, destination.format, value(destination.signing_secret), time.time(), details)
    except GpulayerError as error:
        return error.message
    return await _post(url.strip(), headers, body, env)


def _may_differ(old: ClusterState, new: ClusterState) -> bool:
    return new.destinations is not old.destinations or new.secrets is not old.secrets


def _settings(state: ClusterState, destination: Destination) -> _Settings:
    own = state.secrets.get(destination.owner, {})
    return destination, tuple(own[name].versions[-1].index for name in destination.secrets if name in own)


def _has_news(state: ClusterState, name: str) -> bool:
    return (outbox := state.outboxes.get(name)) is not None and bool(outbox.notices or outbox.omitted)


def _client(url: str, env: Mapping[str, str]) -> httpx.AsyncClient:
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it would log the URL
    options = outbound(url, env).httpx_options()
    return httpx.AsyncClient(timeout=None, headers={"User-Agent": f"gpulayer/{__version__}"}, **options)


async def _post(url: str, headers: dict[str, str], body: bytes, env: Mapping[str, str]) -> str:
    try:
        # The import and the trusted certificates would block the event loop.
        client = await trio.to_thread.run_sync(_client, url, env, abandon_on_cancel=True)
        with trio.fail_after(REQUEST_SECONDS_MAX):
            async with client, client.stream("POST", url, headers=headers, content=body) as response:
                return "" if response.is_success else f"the receiver responded with status {response.status_code}"
    except GpulayerError as error:
        return error.message
    except trio.TooSlowError:
        return f"the receiver did not respond within {REQUEST_SECONDS_MAX:.0f}s"
    except Exception as error:  # noqa: BLE001
        # No URL, proxy or receiver may end the leader's loop. The error's message may quote the URL.
        return f"the request failed: {type(error).__name__}"
