"""Run Python functions on the cluster, as a concurrent.futures.Executor. docs/reference/executor.md describes it."""

import concurrent.futures
import concurrent.futures.thread
import os
import re
import secrets
import shlex
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Literal

from gpulayer.client.internal import is_on_job_socket
from gpulayer.client.requests import JobRequest, batch
from gpulayer.client.sync import Client, connect
from gpulayer.client.validation import path
from gpulayer.model.errors import InvalidRequest, PermissionDenied
from gpulayer.model.jobs.batch import COMPLETIONS_MAX, PARALLELISM_MAX
from gpulayer.optional.executor.payload import Outcome, Stage, command, pickler
from gpulayer.optional.executor.watcher import Array, TaskFuture, Watcher
from gpulayer.system.files import with_slashes
from gpulayer.wire.options.arguments import whole

# Every task gets a copy of its array's bundle, so a map with more arguments than this becomes several arrays.
ARRAY_BYTES_MAX = 16 * 2**20
# After Ctrl-C, the time to tell the cluster and to see the tasks end.
_CANCEL_SECONDS_MAX = 15.0
_NOT_ACCEPTED = {
    "parallelism": "use max_workers",
    "reuse": "remove it, because a later task would take over the directory that holds a result",
    **dict.fromkeys(("command", "completions", "indices", "interactive"), "remove it; submit and map create the tasks"),
    **dict.fromkeys(("nodes", "replicas", "on_replica_end"), "remove it; a call is one process"),
}
_watchers = weakref.WeakSet[Watcher]()


class Executor(concurrent.futures.Executor):
    """Runs each call as a task on the cluster. It needs cloudpickle: `pip install cloudpickle`.

    `options` are arguments of `gl.batch(…)`, such as `gpus=1` and `bundle="."`, and apply to each task. The bundle is
    read now. `max_workers` limits the tasks that run at a time. `python` is the interpreter on the nodes, which must
    have this program's minor version; the default is this interpreter's path, else `python3.N`, else `python3`.
    `client` defaults to `gl.connect()`. Raises InvalidRequest.

    Unlike those of other executors, a running future can be cancelled, which stops its task.
    """

    def __init__(
        self, max_workers: int | None = None, *, client: Client | None = None, python: str | None = None, **options: Any
    ) -> None:
        self._dumps = pickler().dumps
        if max_workers is not None and not 1 <= whole("max_workers", max_workers) <= PARALLELISM_MAX:
            problem = f"max_workers: {max_workers} is not between 1 and {PARALLELISM_MAX}"
            raise InvalidRequest(problem, hint="omit it to run as many tasks as fit", field="max_workers")
        for key in options.keys() & _NOT_ACCEPTED.keys():
            raise InvalidRequest(f"{key} cannot be used with an executor", hint=_NOT_ACCEPTED[key], field=key)
        checked = batch(["true"], completions=1, **options)
        client = client or connect()
        if is_on_job_socket(client):
            problem = "an executor reads its tasks' results, which a job's own socket does not allow"
            raise PermissionDenied(problem, hint="give the job a token, as docs/reference/executor.md shows")
        # The calls travel in a bundle, which is the job's working directory. The task then changes to `workdir`.
        workdir = checked.spec.workdir
        self._command = command(None if python is None else with_slashes(path("python", python)), workdir)
        stage = Stage(checked.bundle.directory if checked.bundle else None)
        self._options = options | {"bundle": stage.path, "workdir": None}
        if workdir is not None and checked.spec.setup is not None:
            self._options["setup"] = f"cd {shlex.quote(workdir)} || exit\n{checked.spec.setup}"
        self._watcher = Watcher(client, stage, max_workers)
        _watchers.add(self._watcher)

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run `fn(*args, **kwargs)` as a job with one task. The function and its arguments are pickled now."""
        return self._add(fn, [[(args, kwargs)]], is_chunked=False)[0]

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Run `fn` on every item, as one array with `chunksize` calls in each task, and yield the results in order.

        The iterator raises a call's exception in its place, and TimeoutError `timeout` seconds after this call. In both
        cases, and when it is closed, the remaining tasks are cancelled. With `buffersize`, each call is a job of its
        own, and only that many are submitted ahead of the iterator.
        """
        if buffersize is not None:
            return super().map(fn, *iterables, timeout=timeout, buffersize=buffersize)
        if whole("chunksize", chunksize) < 1:
            raise InvalidRequest(f"chunksize: {chunksize} is below 1", hint="use 1 or more", field="chunksize")
        deadline = None if timeout is None else time.monotonic() + timeout
        calls: Iterator[tuple[object, object]] = ((each, {}) for each in zip(*iterables, strict=False))
        chunks = iter(lambda: list(islice(calls, chunksize)), [])
        return _in_order(deque(self._add(fn, chunks, is_chunked=True)), deadline)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. `cancel_futures` cancels those that have not started, and `wait` awaits the others."""
        self._watcher.close()
        for future in self._watcher.futures() if cancel_futures else ():
            if not future.running():
                future.cancel()
        if wait:
            _join(self._watcher)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        if isinstance(error, KeyboardInterrupt):
            self._watcher.close()
            _cancel_all(self._watcher)
        else:
            self.shutdown()
        return False

    def _add(self, function: Callable[..., Any], tasks: Iterable[object], *, is_chunked: bool) -> list[TaskFuture]:
        if not callable(function):
            raise TypeError(f"{function!r:.80} is not callable")
        pickled = self._dumps(function)
        words = re.findall(r"[a-z0-9]+", str(getattr(function, "__name__", "")).lower())
        request = partial(
            _request, self._command, self._options, self._options.get("name") or "-".join(words) or "call"
        )
        arrays = [
            Array(request, pickled, part, {index: TaskFuture(is_chunk=is_chunked) for index in range(len(part))})
            for part in _parts(self._dumps(each) for each in tasks)
        ]
        futures = [future for array in arrays for future in array.futures.values()]
        self._watcher.add(arrays)
        return futures


def _request(
    argv: Sequence[str], options: Mapping[str, Any], name: str, tasks: int, parallelism: int | None
) -> JobRequest:
    named = {**options, "name": f"{name[:54]}-{secrets.token_hex(4)}"}
    return batch(argv, completions=tasks, parallelism=parallelism, **named)


def _parts(tasks: Iterable[bytes]) -> Iterator[list[bytes]]:
    part = list[bytes]()
    size = 0
    for task in tasks:
        if part and (size + len(task) > ARRAY_BYTES_MAX or len(part) == COMPLETIONS_MAX):
            yield part
            part = []
            size = 0
        part.append(task)
        size += len(task)
    if part:
        yield part


def _in_order(futures: deque[TaskFuture], deadline: float | None) -> Iterator[Any]:
    try:
        while futures:
            outcome: Outcome = futures[0].result(None if deadline is None else deadline - time.monotonic())
            futures.popleft()
            yield from outcome.values
            if outcome.error is not None:
                raise outcome.error
    finally:
        for future in reversed(futures):
            future.cancel()


def _cancel_all(watcher: Watcher) -> None:
    for future in reversed(watcher.futures()):
        future.cancel()
    watcher.join(_CANCEL_SECONDS_MAX)


def _join(*watchers: Watcher) -> None:
    """Wait for all tasks. Ctrl-C cancels them, because nobody could read their results."""
    try:
        for watcher in watchers:
            watcher.join()
    except KeyboardInterrupt:
        for watcher in watchers:
            _cancel_all(watcher)
        raise


# Like every executor, this one finishes its calls before the program exits. `atexit` would be too late: by then the
# thread pool that uploads bundles refuses work. Hooks run in reverse order, and that pool's was registered above.
threading._register_atexit(lambda: _join(*_watchers))  # type: ignore[attr-defined]
# A child of multiprocessing runs that hook too, and has no watcher thread that could end its wait.
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_watchers.clear)
