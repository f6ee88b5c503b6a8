"""A start that depends on an earlier attempt's files waits for them, copies them, or says why it cannot."""

import errno
import os
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from gpulayer.core.replica.messages import StartRefused
from gpulayer.model.errors import NotFound, Unreachable
from gpulayer.model.meter import Meter
from gpulayer.runtime.checkpoints.sources import Unusable
from gpulayer.runtime.checkpoints.store import CheckpointStore
from gpulayer.runtime.checkpoints.transfer import BUSY, MISSING, CheckpointOffer
from gpulayer.runtime.checkpoints.tree import Tree
from gpulayer.runtime.process.sandbox.inherited_directories import take_over
from gpulayer.runtime.process.sandbox.placed_files import UNCOPIED, is_placed, note_used, placed_bundle, saved_names
from gpulayer.runtime.process.sandbox.removed_packages import is_setup_due, require_setup
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.process.start import directory, requeue
from gpulayer.runtime.process.start.setup import setup_line
from tests.runtime.process.attempts import an_attempt

FIRST, SECOND = an_attempt(1), an_attempt(2)
RESTORE = "see `gpulayer job files web.0`, whose --restore chooses another directory"


class Context:
    """The second attempt's context, on a node whose transfers end as `outcomes` says."""

    def __init__(self, root):
        self.id = SECOND
        self.sandboxes = Sandboxes(root)
        self.directory = self.sandboxes.path(SECOND)
        self.directory.mkdir(parents=True)
        self.host = self.sources = self.checkpoints = self
        self.node = SimpleNamespace(boot_id="boot")
        self.runs_as = SimpleNamespace(account=None)
        self.cluster = SimpleNamespace(order=lambda _: order_of(kind="batch"))
        self.outcomes = []
        self.delays = []

    def emit(self, event):
        self.delays.append(event.reason and event.reason.text)

    async def until_stopped(self, _run, step, _what):
        return await step()

    async def with_progress(self, *_):
        if isinstance(outcome := self.outcomes.pop(0), Exception):
            raise outcome
        return outcome

    async def provide_requeued_files(self, _attempt, _node, staged):
        (staged / f"try-{len(self.outcomes)}").touch()
        return await self.with_progress()

    async def live_attempts(self):
        return await self.with_progress()


def order_of(*, kind="service", stateful=False, setup=None, workdir=None, reuse=None, **assigned):
    source = SimpleNamespace(node="n-1", attempt=1, bundle="abc", revision=1)
    own = {"replica": SECOND.replica, "attempt": 2, "directory_attempt": 1, "gate": "open", "node": "n-2"}
    own |= {"inherits": source, "may_return": False, "requeued_from": (), "revision": 1, "load": None} | assigned
    spec = SimpleNamespace(kind=kind, stateful=stateful, setup=setup, workdir=workdir, reuse=reuse)
    return SimpleNamespace(job_name="web", spec=spec, assignment=SimpleNamespace(**own))


@pytest.fixture
def context(tmp_path):
    context = Context(tmp_path)
    context.sandboxes.path(FIRST).mkdir()
    return context


@pytest.mark.parametrize(
    ("keys", "hint"),
    [
        ({"gate": "closed"}, RESTORE),
        ({"stateful": True}, f"{RESTORE}; to start without any files, run `gpulayer job move web.0 --empty`"),
    ],
)
async def test_an_instance_that_needs_a_lost_directory_does_not_start(context, keys, hint):
    reason = await directory.await_directory(context, order_of(**keys), 1)
    assert (reason.text, reason.hint) == ("the directory of attempt 1 is no longer on its node", hint)


async def test_another_instance_repeats_its_setup_once_the_earlier_attempt_has_stopped(context, autojump_clock):
    context.outcomes = [[FIRST], [FIRST], []]
    assert await directory.await_directory(context, order_of(), 1) is None
    assert context.delays == ["waiting until the earlier attempt in its directory has stopped", None]
    assert (context.outcomes, is_setup_due(context.sandboxes.path(FIRST))) == ([], True)


@pytest.mark.parametrize(
    ("keys", "is_used", "is_emptied"),
    [
        ({"setup": "git clone x"}, False, True),
        ({"setup": "git clone x"}, True, False),
        ({"setup": "git clone x", "stateful": True}, False, False),
        ({"setup": "uv venv $GPULAYER_SETUP_CACHE"}, False, False),
        ({}, False, False),
    ],
)
async def test_only_the_remains_of_an_interrupted_setup_are_removed(context, keys, is_used, is_emptied):
    holder = context.sandboxes.path(FIRST)
    (holder / "work/clone").mkdir(parents=True)
    (holder / "bundle.done").touch()
    if is_used:
        note_used(holder)
    context.outcomes = [[]]
    assert await directory.await_directory(context, order_of(**keys), 1) is None
    assert os.listdir(holder / "work") == ([] if is_emptied else ["clone"])
    assert ((holder / "bundle.done").exists(), context.delays) == (not is_emptied, [])


async def copied(context, notes, **keys):
    restorer = SimpleNamespace(name_of=lambda _: "gpu1", sources=list)
    context.sources = SimpleNamespace(checkpoints=restorer)
    return await directory.place_copied_directory(context, order_of(**{"gate": "closed"} | keys), 1, notes)


async def test_a_copy_waits_for_its_source_and_is_made_once(context, autojump_clock):
    context.outcomes = [Unusable(BUSY), Unusable("no route"), [b".venv"]]
    notes = []
    for keys in ({"gate": "open"}, {"node": "n-1"}, {"inherits": None}):
        assert (await copied(context, notes, **keys), notes) == (None, [])
    for _ in range(2):
        assert await copied(context, notes) is None
    assert notes == ["starting with the files of attempt 1, copied from gpu1"]
    assert context.delays == [
        "waiting until its earlier instance on gpu1 has stopped",
        "cannot get its files from gpu1: no route",
    ]
    assert (placed_bundle(context.directory), saved_names(context.directory, UNCOPIED)) == ("abc", (".venv",))
    assert is_placed(context, "inputs.done")


@dataclass
class LocalSources:
    """The sources of a copy, which offer one directory of this host."""

    path: Path
    store: CheckpointStore
    arrival: object = None
    is_directory: bool = False

    async def despite_interruptions(self, step):
        return await step()

    @asynccontextmanager
    async def opened(self, *_, **__):
        with closing(Tree(self.path, is_directory=True)) as source:

            async def fill(tree, entries):
                for entry in tree.begin(entries, None):
                    tree.copy(entry, source, lambda _: None)

            yield SimpleNamespace(fill=fill, offer=CheckpointOffer(tuple(source.entries), packages=("torch==2",)))


async def test_every_copied_entry_is_given_to_the_account_of_the_new_instance(context, tmp_path, monkeypatch):
    """Only root could really change their owner, so this records the calls."""
    (tmp_path / "old/data").mkdir(parents=True)
    (tmp_path / "old/data/table").write_text("rows")
    (tmp_path / "old/link").symlink_to("data/table")
    owners = {}

    def chown(path, uid, gid, **options):
        owners[os.stat(path, **options).st_ino] = uid, gid

    monkeypatch.setattr(os, "chown", chown)
    monkeypatch.setattr(os, "fchown", chown)
    (work := context.directory / "work").mkdir()
    sources = LocalSources(tmp_path / "old", CheckpointStore(tmp_path))
    context.sources = SimpleNamespace(checkpoints=SimpleNamespace(name_of=str, sources=lambda: sources))
    context.runs_as.account = SimpleNamespace(uid=70001, gid=70002)
    context.with_progress = lambda _run, _reason, copy: copy(Meter())

    assert await directory.place_copied_directory(context, order_of(gate="closed"), 1, []) is None

    assert (work / "link").read_text() == "rows"
    found = {each.name: owners.get(each.lstat().st_ino) for each in (work, *work.rglob("*"))}
    assert found == dict.fromkeys(("work", "data", "table", "link", "requirements-moved-1.txt"), (70001, 70002))


async def test_a_failed_copy_sends_the_instance_back_if_it_may_return(context):
    context.outcomes = [OSError(errno.ENOSPC, "full"), Unusable(MISSING)]
    assert (await copied(context, [])).text == "cannot store its files from gpu1: full"
    refused = await copied(context, [], may_return=True)
    assert (type(refused), refused.reason.text) == (StartRefused, f"cannot get its files from gpu1: {MISSING}")
    note_used(context.directory)
    assert (await copied(context, [])).text == "the copy would replace a directory that is already in use"


REQUEUED = order_of(requeued_from=((0, SimpleNamespace(attempt=1, node="n-1")),)).assignment


async def test_a_requeued_job_gets_exactly_the_files_of_one_whole_transfer(context, autojump_clock):
    work = context.directory / "work"
    (work / "deleted").mkdir(parents=True)
    (work / "link").symlink_to(context.sandboxes.path(FIRST))
    context.outcomes = [Unreachable("no route"), ["pipe", ".venv", "pipe"]]
    notes = []
    for _ in range(2):
        assert await requeue.place_requeued_files(context, REQUEUED, 1, notes) is None
    assert (os.listdir(work), sorted(os.listdir(context.directory))) == (["try-1"], ["requeued.done", "work"])
    assert notes == [
        "requeued: starting with the files of attempt 1",
        "requeued: left out '.venv', 'pipe'; virtual environments, sockets and pipes are not copied",
    ]


@pytest.mark.parametrize("error", [NotFound("no"), OSError(errno.EIO, "no"), Unreachable("no")])
async def test_a_requeued_job_fails_without_its_files(context, autojump_clock, monkeypatch, error):
    monkeypatch.setattr(requeue, "UNAVAILABLE_SECONDS_MAX", 1.5 * requeue.RETRY_SECONDS)
    context.outcomes = [error] * (3 if isinstance(error, Unreachable) else 1)
    reason = await requeue.place_requeued_files(context, REQUEUED, 1, [])
    assert reason.text == "cannot get the files that the job left when it was requeued: no"
    assert reason.hint == "submit it again; with a shared file system, add --chdir"
    assert (context.outcomes, os.listdir(context.directory)) == ([], [])


def test_only_a_retry_in_a_new_directory_points_to_the_earlier_files():
    command = "gpulayer job cp j-aaaaaaaaaa.0:. DIR --attempt 1"
    line = f"attempt 2 has a new directory; for the files of an earlier one, run: {command}"
    assert requeue.earlier_files(order_of(kind="batch")) == [line]
    for keys in ({"kind": "service"}, {"attempt": 1}, {"workdir": "/a"}, {"reuse": "r"}, {"requeued_from": (1,)}):
        assert requeue.earlier_files(order_of(**{"kind": "batch"} | keys)) == []


def test_a_setup_does_not_run_again_in_the_directory_that_it_has_filled(context):
    def line(**keys):
        return setup_line(context, order_of(**{"setup": "make", "node": "n-1"} | keys))

    assert line(node="n-2") == "make"
    take_over(context.directory, context.sandboxes.path(FIRST))
    assert line() == "make"
    note_used(context.directory)
    assert line() == line(inherits=None) == "echo 'gpulayer: the setup has already run in this directory' >&2"
    assert line(revision=2, stateful=True) == "make"
    forgiving = "(make\n) || echo 'gpulayer: the setup has failed in the restored directory; starting anyway' >&2"
    assert line(revision=2) == forgiving
    require_setup(context.sandboxes.path(FIRST))
    assert line() == line(inherits=None, stateful=True) == forgiving
