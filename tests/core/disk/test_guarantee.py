"""P19: no listed result younger than 30 days goes for a temporary copy, or while anything expendable remains.

Each story leaves files on one node, and says what the manual promises for them. The product's own state machine,
leader and survey then rank those files, so the promises share no code with the ranks.
"""

from typing import get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.api.components.weights import WeightDirectory
from gpulayer.core.cluster import commands as cmd
from gpulayer.core.disk.budget import Shortage, choose
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.levels import GIB, Space
from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_JOB, FOR_A_TEMPORARY_COPY, Kind
from gpulayer.core.disk.results import Standings, items_of_sandbox, local_result_of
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
EXPENDABLE, YOUNG, PROTECTED, OTHER = "expendable", "a young result", "protected", "other"


class Disk:
    """The disk of n1, in a cluster of two."""

    def __init__(self, stories):
        self.cluster = Shared(0, 0)
        self.promises = {}
        self.sandboxes, self.sets, self.others = [], [], []
        for number, (story, owner, size, days) in enumerate(stories):
            self.name, self.owner, self.size, self.at = f"s{number}", owner, Size(size, size), NOW - days * DAY
            self.as_result = YOUNG if days < 30 else OTHER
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

    def leave_sandbox(self, *, files, packages):
        whole = Size(2 * self.size.bytes, 2 * self.size.inodes)
        self.sandboxes.append(replace(sandbox(self.id, at=self.at), attempt=1, size=whole, packages=self.size))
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

    def items(self):
        state = self.cluster.state
        needs = needed_files(state)
        standings = Standings({id: standing_of(state, job, needs.get(id, ()), HERE) for id, job in state.jobs.items()})
        directory = WeightDirectory()
        directory.follow(state)
        wants = Wants(Planner(), state, {}, under_way=(), failed={}).of(directory.jobs.values())
        needed = directory.needed(wants, HERE)
        in_sandboxes = (item for each in self.sandboxes for item in items_of_sandbox(each, standings, NOW))
        return [*in_sandboxes, *items_of(self.sets, needed, (), NOW), *self.others]


def training(disk):
    disk.start(batch)
    disk.cancel()
    disk.leave_sandbox(files=disk.as_result, packages=EXPENDABLE)


def training_with_reuse(disk):
    disk.start(batch, reuse=disk.name)
    disk.cancel()
    disk.leave_sandbox(files=disk.as_result, packages=PROTECTED)


def forgotten_training(disk):
    disk.leave_sandbox(files=EXPENDABLE, packages=EXPENDABLE)


def local_run(disk):
    disk.others.append(local_result_of(disk.name, disk.size, disk.at, NOW))
    disk.promises["local_results", disk.name] = disk.as_result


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
    disk.start(service, weights=(disk.version(1, EXPENDABLE),))
    for number, promise in ((2, EXPENDABLE), (3, PROTECTED), (4, PROTECTED)):
        disk.update(disk.version(number, promise))
        disk.finish_update()


def model_in_an_update(disk):
    """If the update fails, `job rollback --weights` must still find the version before the one that serves."""
    released_model(disk)
    disk.update(disk.version(5, PROTECTED))


def cancelled_model(disk):
    disk.start(service, weights=(disk.version(1, OTHER),))
    disk.cancel()


def model_that_was_cancelled_and_served_again(disk):
    disk.at = min(disk.at, NOW - DAY)
    disk.start(service, weights=(disk.version(1, EXPENDABLE),))
    disk.cancel()
    again = service(disk.name, node="n1", weights=(disk.version(2, PROTECTED),))
    disk.cluster.do(cmd.SubmitJob(job=f"{disk.id}b", spec=again, owner=disk.owner))


def upload_without_a_job(disk):
    disk.version(1, PROTECTED if disk.at == NOW else EXPENDABLE)


def unused_hub_model(disk):
    disk.store(f"hf://org/{disk.name}@{'0' * 40}", EXPENDABLE)


def hub_model_on_the_other_node(disk):
    reference = disk.store(f"hf://org/{disk.name}@{'0' * 40}", EXPENDABLE)
    disk.start(service, node="n2", weights=(disk.store(reference, EXPENDABLE, "n-n2"),))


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
    "local run": local_run,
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
    "last copy": stored("weights", "last_copy", OTHER),
    "failed setup": stored("setups", "leftover", EXPENDABLE),
    "setup": stored("setups", "unused_setup", EXPENDABLE),
    "cache": stored("caches", "unused_cache", EXPENDABLE),
    "bundle": stored("bundles", "unused_bundle", EXPENDABLE),
    "input fetched ahead": stored("arriving", "spare_arrival", EXPENDABLE),
    "input of an array": stored("arriving", "array_input", OTHER),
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
@given(stories=stories, unit=st.sampled_from(["bytes", "inodes"]), is_urgent=st.booleans())
@example(stories=EVERY_STORY, unit="bytes", is_urgent=True)
def test_a_young_result_goes_only_for_a_job_and_after_everything_expendable(stories, unit, is_urgent):
    disk = Disk([("training", "ann", 20, 2), *stories])
    items = disk.items()
    expendable = {key for key, promise in disk.promises.items() if promise == EXPENDABLE}
    total = sum(each.size.of(unit) for each in items)
    for amount in range(1, total + 2, 1 + total // 40):
        shortage = Shortage(cause="space", unit=unit, amount=amount, least=None if is_urgent else 0)
        for up_to in (FOR_A_GUESS, FOR_A_TEMPORARY_COPY, FOR_A_JOB):
            gone = {(each.item.store, each.item.name) for each in choose(items, [shortage], up_to).victims}
            lost = {disk.promises[key] for key in gone}
            assert PROTECTED not in lost
            if YOUNG in lost:
                assert up_to is FOR_A_JOB
                # Packages also go as a part of their sandbox.
                remaining = expendable - gone - {("environments", name) for _, name in gone}
                assert not [name for store, name in remaining if store == "environments"], "packages remain"
                assert not [name for store, name in remaining if store == "uploads"], "older weights remain"
                assert not remaining


@pytest.mark.parametrize(("free_gib", "temporary_gib", "is_deleted"), [(5, 0, True), (5, 4, False), (0.5, 9, True)])
def test_the_space_of_a_running_save_counts_as_free_above_the_floor(free_gib, temporary_gib, is_deleted):
    space = Space(total_bytes=500 * GIB, free_bytes=int(free_gib * GIB), free_min_bytes=2**26)
    result = local_result_of("last-week", Size(20 * GIB), NOW - 7 * DAY, NOW)
    assert bool(choose([result], space.shortages(temporary_gib * GIB), FOR_A_JOB).victims) == is_deleted
