"""P19: without a retention period, nothing is deleted that cannot be fetched or built again.

Each story leaves files on one node, and says what the manual promises for them. The product's own state machine,
leader and survey then rank those files, so the promises share no code with the ranks.
"""

import math
from typing import get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.api.components.weights import WeightDirectory
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.disk.budget import Shortage, beyond_retention, choose, expired
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import FOR_A_JOB, Cost, Kind
from gpulayer.core.disk.results import Standings, items_of_sandbox
from gpulayer.core.leader.jobs import forgetting
from gpulayer.core.placement.plan import Planner
from gpulayer.core.views.needed_files import needed_files
from gpulayer.core.views.standings import standing_of
from gpulayer.core.weights.eviction import StoredSet, items_of
from gpulayer.core.weights.wants import Wants
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.states import CANCELLED, batch, service
from tests.core.disk.items import sandbox
from tests.core.placement.shared_cluster import Shared

DAY = 86400.0
NOW = 100 * DAY
HERE = "n-n1"
# A full disk may delete the first, and a retention period also the second.
EXPENDABLE, RESULT, PROTECTED = "expendable", "result", "protected"


class Disk:
    """The disk of n1, in a cluster of two."""

    def __init__(self, stories):
        self.cluster = Shared(0, 0)
        self.promises = {}
        self.sandboxes, self.sets, self.others = [], [], []
        for number, (story, owner, size, days) in enumerate(stories):
            self.name, self.owner, self.size, self.at = f"s{number}", owner, Size(size, size), NOW - days * DAY
            STORIES[story](self)

    @property
    def id(self):
        return f"j-{self.name}"

    def start(self, make, **options):
        self.cluster.start(self.owner, make(self.name, **{"node": "n1", **options}))

    def cancel(self):
        self.cluster.do(cmd.StopJob(job=self.id, reason=CANCELLED))
        self.end_stopped()

    def end_stopped(self):
        for instance in self.cluster.state.instances():
            if instance.withdrawn:
                self.cluster.end(instance)

    def leave_sandbox(self, *, files, packages, **more):
        whole = Size(2 * self.size.bytes, 2 * self.size.inodes)
        self.sandboxes.append(replace(sandbox(self.id, at=self.at), attempt=1, size=whole, packages=self.size, **more))
        self.promises["results", self.id] = files
        self.promises["environments", self.id] = packages

    def store(self, reference, promise, node=HERE):
        known = self.cluster.state.nodes[node]
        has = replace(known.capabilities, weights=tuple(sorted({*known.capabilities.weights, key_of(reference)})))
        self.cluster.do(cmd.AdmitNode(node=node, name=known.name, advertise=known.advertise, capabilities=has))
        if node == HERE:
            uploader = self.owner if reference.startswith("upload://") else None
            self.sets.append(StoredSet(key_of(reference), uploader, {reference: self.size}, self.at))
            self.promises["uploads" if uploader else "weights", key_of(reference)] = promise
        return reference

    def version(self, number, promise):
        return self.store(f"upload://{self.owner}/{self.name}@{number:064x}", promise)

    def update(self, weights):
        job = self.cluster.job(self.id)
        spec = replace(job.spec, requirements=replace(job.spec.requirements, weights=(weights,)))
        self.cluster.do(cmd.UpdateJob(job=self.id, spec=spec, revision=job.revision))

    def finish_update(self):
        revision = self.cluster.job(self.id).revision
        self.cluster.do(cmd.ReplaceReplicas(job=self.id, revision=revision, replicas=(0,), stops_first=True))
        self.end_stopped()
        self.cluster.plan()
        self.cluster.do(cmd.EndRollout(job=self.id, revision=revision))

    def overflow_list(self):
        """The cluster forgets every job that it may, as when 10,000 later ones have ended."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(forgetting, "ENDED_JOBS_MAX", 0)
            if jobs := forgetting.overdue(self.cluster.state).jobs:
                self.cluster.do(cmd.ForgetJobs(jobs=jobs))

    def items(self):
        state = self.cluster.state
        needs = needed_files(state)
        standings = Standings({id: standing_of(state, job, needs.get(id, ()), HERE) for id, job in state.jobs.items()})
        directory = WeightDirectory()
        directory.follow(state)
        wants = Wants(Planner(), state, {}, under_way=(), failed={}).of(directory.jobs.values())
        needed = directory.needed(wants, HERE)
        in_sandboxes = (item for each in self.sandboxes for item in items_of_sandbox(each, standings, NOW))
        return [*in_sandboxes, *items_of(self.sets, needed, ()), *self.others]


def training(disk):
    disk.start(batch)
    disk.cancel()
    disk.leave_sandbox(files=RESULT, packages=EXPENDABLE)


def training_with_reuse(disk):
    disk.start(batch, reuse=disk.name)
    disk.cancel()
    disk.leave_sandbox(files=RESULT, packages=PROTECTED)


def forgotten_training(disk):
    disk.leave_sandbox(files=RESULT, packages=RESULT)


def forgotten_check(disk):
    disk.leave_sandbox(files=EXPENDABLE, packages=EXPENDABLE, has_left_nothing=True)


def movable_service(disk):
    disk.start(service, movable=True)
    disk.leave_sandbox(files=EXPENDABLE, packages=EXPENDABLE)


def cancelled_movable_service(disk):
    disk.start(service, movable=True)
    disk.cancel()
    disk.leave_sandbox(files=RESULT, packages=EXPENDABLE)


def stopping_movable_service(disk):
    """One replica may have stopped long before the others."""
    disk.start(service, movable=True)
    disk.cluster.do(cmd.StopJob(job=disk.id, reason=CANCELLED))
    disk.leave_sandbox(files=RESULT, packages=EXPENDABLE)


def cancelled_service(disk):
    disk.start(service)
    disk.cancel()
    disk.leave_sandbox(files=RESULT, packages=EXPENDABLE)


def live_database(disk):
    disk.start(service, stateful=True)
    disk.leave_sandbox(files=PROTECTED, packages=PROTECTED)


def cancelled_database(disk):
    disk.start(service, stateful=True, setup="pip install -r requirements.txt")
    disk.cancel()
    disk.leave_sandbox(files=PROTECTED, packages=EXPENDABLE)


def cancelled_notebook(disk):
    """No setup would install its packages again."""
    disk.start(service, stateful=True)
    disk.cancel()
    disk.leave_sandbox(files=PROTECTED, packages=PROTECTED)


def kept(story):
    def tell(disk):
        story(disk)
        disk.cluster.do(cmd.KeepResults(job=disk.id, kept=True))
        disk.promises |= {(store, disk.id): PROTECTED for store in ("results", "environments")}

    return tell


def named_by_a_live_job(story):
    def tell(disk):
        story(disk)
        reader = replace(batch(f"{disk.name}-reader"), argv=(f"/sandboxes/{disk.id}.0.1/work/.venv/bin/python",))
        disk.cluster.submit(disk.owner, reader)
        disk.promises |= {(store, disk.id): PROTECTED for store in ("results", "environments")}

    return tell


def released_model(disk):
    disk.start(service, weights=(disk.version(1, RESULT),))
    for number, promise in ((2, RESULT), (3, PROTECTED), (4, PROTECTED)):
        disk.update(disk.version(number, promise))
        disk.finish_update()


def model_in_an_update(disk):
    """If the update fails, `job rollback --weights` must still find the version before the one that serves."""
    released_model(disk)
    disk.update(disk.version(5, PROTECTED))


def cancelled_model(disk):
    disk.start(service, weights=(disk.version(1, RESULT),))
    disk.cancel()


def model_that_was_cancelled_and_served_again(disk):
    disk.at = min(disk.at, NOW - DAY)
    disk.start(service, weights=(disk.version(1, RESULT),))
    disk.cancel()
    again = service(disk.name, node="n1", weights=(disk.version(2, PROTECTED),))
    disk.cluster.do(cmd.SubmitJob(job=f"{disk.id}b", spec=again, owner=disk.owner))


def upload_without_a_job(disk):
    disk.version(1, RESULT)


def unused_hub_model(disk):
    disk.store(f"hf://org/{disk.name}@{'0' * 40}", EXPENDABLE)


def hub_model_on_the_other_node(disk):
    reference = disk.store(f"hf://org/{disk.name}@{'0' * 40}", EXPENDABLE)
    disk.start(service, node="n2", weights=(disk.store(reference, EXPENDABLE, "n-n2"),))


def sleeping_hub_model(disk):
    disk.start(service, weights=(disk.store(f"hf://org/{disk.name}@{'0' * 40}", PROTECTED),))
    disk.cluster.do(cmd.ScaleJob(job=disk.id, replicas=0))
    disk.end_stopped()


def kept_model(disk):
    disk.start(service, weights=(disk.version(1, PROTECTED),))
    disk.cancel()
    disk.cluster.do(cmd.KeepResults(job=disk.id, kept=True))


def stored(store, kind, promise):
    """For the stores whose own tests show which kind they give a file."""

    def tell(disk):
        disk.others.append(Item(store=store, name=disk.name, kind=kind, size=disk.size, used_at_utc=disk.at))
        disk.promises[store, disk.name] = promise

    return tell


STORIES = {
    "training": training,
    "training with --reuse": training_with_reuse,
    "kept training": kept(training),
    "training that is an input": named_by_a_live_job(training),
    "forgotten training": forgotten_training,
    "forgotten check": forgotten_check,
    "movable service": movable_service,
    "cancelled movable service": cancelled_movable_service,
    "cancelled service": cancelled_service,
    "kept model": kept_model,
    "local run": stored("local_results", "result", PROTECTED),
    "live database": live_database,
    "cancelled database": cancelled_database,
    "cancelled notebook": cancelled_notebook,
    "kept database": kept(cancelled_database),
    "database that is an input": named_by_a_live_job(cancelled_database),
    "released model": released_model,
    "model in an update": model_in_an_update,
    "cancelled model": cancelled_model,
    "model served again": model_that_was_cancelled_and_served_again,
    "upload without a job": upload_without_a_job,
    "unused hub model": unused_hub_model,
    "spare hub model": hub_model_on_the_other_node,
    "last copy": sleeping_hub_model,
    "failed setup": stored("setups", "leftover", EXPENDABLE),
    "setup": stored("setups", "unused_setup", EXPENDABLE),
    "cache": stored("caches", "unused_cache", EXPENDABLE),
    "bundle": stored("bundles", "unused_bundle", EXPENDABLE),
    "input fetched ahead": stored("arriving", "spare_arrival", EXPENDABLE),
    "input of an array": stored("arriving", "array_input", EXPENDABLE),
    "stopping movable service": stopping_movable_service,
}
EVERY_STORY = [(story, "ann", 10, 2) for story in STORIES]

stories = st.lists(
    st.tuples(
        st.sampled_from(list(STORIES)),
        st.sampled_from(["ann", "bob"]),
        st.integers(1, 50),
        st.sampled_from([0, 2, 29, 31]),
    ),
    max_size=8,
)


def test_the_stories_leave_every_kind_of_file():
    assert {each.kind for each in Disk(EVERY_STORY).items()} == set(get_args(Kind))


@pytest.mark.randomized
@given(stories=stories, unit=st.sampled_from(["bytes", "inodes", "count"]), is_list_full=st.booleans())
@example(stories=EVERY_STORY, unit="bytes", is_list_full=False)
@example(stories=EVERY_STORY, unit="bytes", is_list_full=True)
def test_only_what_can_be_fetched_again_goes_without_a_retention_period(stories, unit, is_list_full):
    disk = Disk(stories)
    if is_list_full:
        disk.overflow_list()
    items = disk.items()

    def keys(victims):
        return {(each.store, each.name) for each in victims}

    def lost(victims):
        return {disk.promises[key] for key in keys(victims)}

    everything = [Shortage(unit=unit, amount=10**9)]
    for up_to in Cost:
        assert lost(choose(items, everything, up_to).victims) <= {EXPENDABLE}
    assert lost(expired(items, 100 * NOW)) <= {EXPENDABLE}
    assert not beyond_retention(items, disk.cluster.state.expiry_utc)
    by_retention = beyond_retention(items, math.inf)
    assert PROTECTED not in lost(by_retention)

    if not is_list_full:  # a sandbox of an unlisted job keeps its packages
        gone = keys(choose(items, everything, FOR_A_JOB).victims)
        assert gone == {key for key, promise in disk.promises.items() if promise == EXPENDABLE} - {
            ("environments", each.job) for each in disk.sandboxes if each.has_left_nothing
        }, "expendable files remain"
        results = {key for key, promise in disk.promises.items() if promise == RESULT and key[0] != "environments"}
        assert keys(by_retention) == results, "old results remain"
