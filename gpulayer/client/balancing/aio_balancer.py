"""The async client-side balancer, for trio and asyncio. A task follows the endpoint list."""

import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial

import anyio

from gpulayer.client.aio import Job
from gpulayer.client.balancing.endpoint_pool import (
    RECONNECT_SECONDS,
    WAIT_SECONDS,
    Body,
    ChosenEndpoint,
    EndpointPool,
    checked_policy,
    endpoint_feed,
    policy_of,
)
from gpulayer.client.methods.waits import seconds_at_most
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused
from gpulayer.model.serving.gateway import Policy


class Balancer:
    """The async form of `gl.Balancer`. It works only within `async with`, and the tasks of that loop may share it.

    async with gl.aio.Balancer(job) as balancer:
        async with balancer.endpoint(body=request) as endpoint:
            await http.post(f"http://{endpoint}/v1/chat/completions", json=request)
    """

    def __init__(self, job: Job, policy: Policy | None = None, *, sole_client: bool = True) -> None:
        if not isinstance(job, Job):
            hint = "pass await client.job(NAME); with the blocking client, use gl.Balancer"
            raise InvalidRequest(f"job: expected a gl.aio.Job, not {job!r:.80}", hint=hint, field="job")
        self._job = job
        self._policy = checked_policy(policy)
        self._is_sole_client = sole_client
        self._pool: EndpointPool | None = None

    def __repr__(self) -> str:
        return f"<aio.Balancer {self._job.name}>"

    async def __aenter__(self) -> Balancer:
        policy = self._policy or policy_of(self._job.name, await self._job.spec())
        if self._pool is not None:
            raise Refused(f"the balancer of job {self._job.name} was already entered", hint="create a new Balancer")
        self._pool = EndpointPool(self._job.name, policy, is_sole_client=self._is_sole_client)
        self._changed = anyio.Event()
        self._tasks = await anyio.create_task_group().__aenter__()
        self._tasks.start_soon(self._follow, self._pool)
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._pool is not None:
            self._pool.close()
        self._notify()
        self._tasks.cancel_scope.cancel()
        # The block's exception is not passed on, because a task group would wrap it in an ExceptionGroup.
        await self._tasks.__aexit__(None, None, None)

    @asynccontextmanager
    async def endpoint(
        self,
        body: Body = None,
        session: str | None = None,
        timeout: float | None = WAIT_SECONDS,  # noqa: ASYNC109  (it bounds only the wait, not the block)
    ) -> AsyncIterator[ChosenEndpoint]:
        """Yield `host:port` for one request, which counts as load until the block ends.

        `prefix` reads the prompt from `body`, the request's JSON. A connection error in the block ejects the endpoint
        for a while, and is raised. Raises WaitTimeout if no replica is ready within `timeout` seconds, and JobEnded.
        """
        if (pool := self._pool) is None:
            hint = "use async with gl.aio.Balancer(job) as balancer"
            raise Refused(f"the balancer of job {self._job.name} has not been entered", hint=hint)
        hints = pool.hints(body, session)
        seconds = seconds_at_most(timeout)
        earlier = sys.exception()
        with anyio.move_on_after(seconds):
            while (lease := pool.take(hints)) is None:
                await self._changed.wait()
        if lease is None:
            raise pool.timeout(seconds)
        chosen = ChosenEndpoint(lease.key)
        failure = None
        chosen.first_byte = partial(pool.first_byte, lease)
        try:
            yield chosen
        except BaseException as error:
            failure = error
            raise
        finally:
            pool.release(lease, failure, earlier)

    async def _follow(self, pool: EndpointPool) -> None:
        while pool.end is None:
            try:
                async with aclosing(self._job._client._transport.follow(endpoint_feed(self._job), None)) as lists:
                    async for documents in lists:
                        pool.update(documents)
                        self._notify()
                pool.stream_ended(await self._job.status())
            except GpulayerError as error:
                pool.stream_failed(error)
            self._notify()
            await anyio.sleep(RECONNECT_SECONDS)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = anyio.Event()
