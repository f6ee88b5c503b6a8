"""The client-side balancers, blocking and async."""

import socket
import threading
import urllib.request
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import anyio
import httpx
import pytest

import gpulayer as gl
from gpulayer.client.balancing.endpoint_pool import EndpointPool
from tests.client.event_loops import Run, client_of, run  # noqa: F401  (a fixture)
from tests.client.peers import open_sockets
from tests.integration.daemon import Daemon, get, wait_for
from tests.integration.programs import serve

LISTED = [{"endpoint": "127.0.0.1:1", "replica": 0}, {"endpoint": "[::1]:2", "replica": 1}]
PROMPT = {"messages": [{"role": "user", "content": "word " * 300}]}


def pool_of(policy: str = "least", clock: Callable[[], float] = lambda: 0.0) -> EndpointPool:
    pool = EndpointPool("web", policy, is_sole_client=True, clock=clock)
    pool.update(LISTED)
    return pool


def requested(pool: EndpointPool, body: object = None, error: BaseException | None = None) -> str:
    lease = pool.take(pool.hints(body, None))
    pool.release(lease, error, None)
    return lease.key


def chosen(balancer: gl.Balancer, **arguments: object) -> str:
    with balancer.endpoint(**arguments) as endpoint:
        return endpoint


def test_a_body_may_be_a_dict_a_string_or_bytes() -> None:
    pool, text = pool_of("prefix"), str(PROMPT).replace("'", '"')
    assert len({requested(pool, body) for body in (PROMPT, text, text.encode())}) == 1
    with pytest.raises(gl.InvalidRequest) as caught:
        pool.hints({"messages": object()}, None)
    assert caught.value.field == "body"


@pytest.mark.parametrize("fetch", [urllib.request.build_opener(urllib.request.ProxyHandler({})).open, "httpx"])
def test_a_refused_connection_ejects_the_endpoint_however_the_library_wraps_it(fetch) -> None:
    if fetch == "httpx":
        fetch = httpx.Client(verify=False, trust_env=False).get
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises((OSError, httpx.HTTPError)) as caught:
            fetch(f"http://127.0.0.1:{unused.getsockname()[1]}/")
    pool = pool_of()
    ejected = requested(pool, error=caught.value)
    assert ejected not in {requested(pool) for _ in range(4)}


def test_other_errors_eject_nothing_even_in_the_retry_of_a_connection_error() -> None:
    pool, error = pool_of(), ValueError()
    error.__context__ = earlier = ConnectionRefusedError()
    pool.release(pool.take(pool.hints(None, None)), error, earlier)
    assert {requested(pool) for _ in range(4)} == {"127.0.0.1:1", "[::1]:2"}


def test_an_ejected_endpoint_returns_after_a_pause_that_grows_while_it_fails() -> None:
    now = 0.0
    pool = pool_of("round-robin", lambda: now)
    failed_at = []
    for step in range(50):
        now = step / 20
        lease = pool.take(pool.hints(None, None))
        if is_failing := lease.key == "[::1]:2":
            failed_at.append(now)
        pool.release(lease, ConnectionRefusedError() if is_failing else None, None)
    assert [later - earlier for earlier, later in pairwise(failed_at)] == pytest.approx([0.3, 0.55, 1.05], abs=0.11)


def test_ejected_endpoints_are_used_if_there_is_no_other() -> None:
    pool = pool_of()
    assert len({requested(pool, error=ConnectionResetError()) for _ in range(2)}) == 2
    assert len({requested(pool) for _ in range(2)}) == 2


def test_the_arguments_are_checked_before_any_request(tmp_path: Path) -> None:
    job = gl.Job(gl.connect(data_dir=tmp_path), "id", "web")
    for make, field in [
        (lambda: gl.Balancer("web"), "job"),
        (lambda: gl.aio.Balancer(job), "job"),
        (lambda: gl.Balancer(job, "random"), "policy"),
    ]:
        with pytest.raises(gl.InvalidRequest) as caught:
            make()
        assert caught.value.field == field


def test_a_service_that_becomes_public_can_be_balanced_on_a_lone_host(daemon: Daemon) -> None:
    job = daemon.client().submit(gl.service(serve(), name="opened", expose=True))
    [endpoint] = job.endpoints(wait=60)
    with pytest.raises(gl.PermissionDenied), gl.Balancer(job) as balancer:
        chosen(balancer)
    job.update(public=True)
    wait_for(lambda: daemon.call("GET", "/v1/jobs/opened/endpoints")[0].get("closed") is None)
    with gl.Balancer(job) as balancer:
        assert chosen(balancer) == endpoint
    job.cancel(wait=60)


@pytest.mark.full
def test_threads_share_a_balancer_that_follows_the_job_through_daemon_restarts(daemon: Daemon) -> None:
    job = daemon.client().submit(gl.service(serve(), name="shared", replicas=2, spread="any", balance="round-robin"))
    endpoints, sockets = job.endpoints(wait=60), open_sockets()

    def fetch(_: int) -> str:
        with balancer.endpoint() as endpoint:
            assert get(endpoint) == "hello"
            return endpoint

    with gl.Balancer(job) as balancer, ThreadPoolExecutor(4) as threads:
        assert Counter(threads.map(fetch, range(40))) == dict.fromkeys(endpoints, 20)
        for stop, count in ((daemon.kill9, 3), (daemon.stop, 1)):
            stop()
            assert {fetch(n) for n in range(6)} == set(endpoints)
            daemon.start()
            job.scale(count)
            wait_for(lambda count=count: len(job.endpoints()) == count)
            endpoints = job.endpoints()
            wait_for(lambda endpoints=endpoints: {chosen(balancer) for _ in range(6)} == set(endpoints))
    assert not [thread for thread in threading.enumerate() if "balancer" in thread.name]
    assert open_sockets() <= sockets
    with pytest.raises(gl.Refused):
        chosen(balancer)
    job.cancel(wait=60)


def test_a_request_waits_for_a_replica_until_its_timeout_the_close_or_the_end_of_the_job(daemon: Daemon) -> None:
    client = daemon.client()
    job = client.submit(gl.service(["sleep", "300"], name="never"))
    with gl.Balancer(job) as balancer, gl.Balancer(job) as closed, ThreadPoolExecutor(2) as threads:
        waits = [threads.submit(chosen, each) for each in (closed, balancer)]
        with pytest.raises(gl.WaitTimeout):
            chosen(balancer, timeout=0.2)
        closed.close()
        assert isinstance(waits[0].exception(), gl.Refused)
        job.cancel()
        assert waits[1].exception().state == "cancelled"
    with pytest.raises(gl.InvalidRequest):
        gl.Balancer(client.submit(gl.batch(["true"])))


def test_the_async_balancer_waits_ejects_reconnects_and_ends(daemon: Daemon, run: Run) -> None:  # noqa: F811
    async def check() -> None:
        async def choose(**arguments: object) -> str:
            async with balancer.endpoint(**arguments) as endpoint:
                endpoint.first_byte()
                return endpoint

        async def follow(count: int) -> None:
            while len({await choose() for _ in range(6)}) != count:  # noqa: ASYNC110
                await anyio.sleep(0.05)

        job = await client_of(daemon).submit(gl.service(serve("--delay", "1"), spread="any", balance="session"))
        with pytest.raises(KeyError):  # and not an ExceptionGroup
            async with gl.aio.Balancer(job):
                raise KeyError
        async with gl.aio.Balancer(job) as balancer:
            with pytest.raises(gl.WaitTimeout):
                await choose(timeout=0)
            assert get(await choose()) == "hello"
            await anyio.to_thread.run_sync(daemon.restart9)
            await job.scale(2)
            await follow(2)
            (home,) = {await choose(session="alice") for _ in range(4)}
            while await choose(session="alice") == home:  # repeats only if a stall outlasts the ejection
                with pytest.raises(ConnectionResetError):
                    async with balancer.endpoint(session="alice"):
                        raise ConnectionResetError
            await job.cancel(wait=60)
            with pytest.raises(gl.JobEnded):
                await follow(0)

    run(check)
