"""Simulate one node's disk under the budget's rule, with floods by one user, and check each removal.

The checks use the simulation's own record of what everything is, and none of the budget's functions.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random

from gpulayer.core.disk import budget
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.ranks import FOR_A_JOB
from gpulayer.core.disk.report import report_of
from gpulayer.core.disk.results import EndedSandbox, Growth, Standing, Standings, over_limit, result_of
from gpulayer.core.weights.eviction import Needed, StoredSet, items_of

MIB, GIB, HOUR = 2**20, 2**30, 3600.0
WEEK = 7 * 24 * HOUR
OWNERS = ("ann", "bob", "eve", "flood")
STEP_SECONDS = 600.0


@dataclass
class Thing:
    kind: str
    """running, result, model, upload or chunk."""
    owner: str
    size: Size
    at: float
    logs: Size = field(default_factory=Size)
    rate: Size = field(default_factory=Size)
    ends_at: float = 0.0
    kept_at: float | None = None
    is_required: bool = False
    is_forgotten: bool = False

    @property
    def is_cache(self):
        return self.kind in ("model", "chunk") and not self.is_required

    @property
    def is_removable_result(self):
        return self.kind in ("result", "upload") and self.kept_at is None and not self.is_required


class Disk:
    def __init__(self, seed):
        self.random = Random(seed)
        self.total = Size(self.random.choice([20, 200, 4000]) * GIB, self.random.choice([10**5, 10**7]))
        self.foreign = Size()
        self.things: dict[str, Thing] = {}
        self.now, self.count, self.growth = 10 * WEEK, 0, Growth()
        self.seen = Counter()

    def space(self):
        used = [self.foreign, *(each.size for each in self.things.values())]
        return Space(
            total_bytes=self.total.bytes,
            free_bytes=self.total.bytes - sum(each.bytes for each in used),
            total_inodes=self.total.inodes,
            free_inodes=self.total.inodes - sum(each.inodes for each in used),
            free_min_bytes=64 * MIB,
        )

    def some(self, share):
        draw = self.random.random
        return Size(int(self.total.bytes * share * draw() ** 3) + 1, int(self.total.inodes * share * draw() ** 6) + 1)

    def add(self, kind, owner, size, **more):
        space = self.space()
        if size.bytes <= space.free_bytes and size.inodes <= space.free_inodes:
            self.count += 1
            self.things[f"j-{self.count}"] = Thing(kind, owner, size, self.now, **more)

    def act(self):
        random, owner = self.random, self.random.choice(OWNERS[:3])
        thing = random.choice(list(self.things.values())) if self.things else Thing("", "", Size(), 0.0)
        match random.randrange(24):
            case 0 | 1 | 2 | 3 | 4 | 5:
                ends_at = self.now + random.uniform(0, 3 * HOUR)
                self.add("running", owner, Size(MIB, 9), logs=Size(MIB, 9), rate=self.some(0.01), ends_at=ends_at)
            case 6:  # a flood of results
                for _ in range(random.randrange(40)):
                    self.add("result", "flood", self.some(0.03), logs=Size(1, 1))
            case 7 if random.random() < 0.3:  # a job that writes without end
                self.add("running", "flood", Size(MIB, 9), logs=Size(MIB, 9), rate=self.some(0.1), ends_at=2 * self.now)
            case 8 | 9 | 10 | 11:
                self.add(random.choice(["model", "model", "chunk", "upload"]), owner, self.some(0.1))
            case 12 | 13 if thing.kind in ("model", "chunk", "upload"):
                thing.is_required, thing.at = not thing.is_required, self.now
            case 14 | 15 if thing.kind in ("running", "result") and not thing.is_forgotten:
                thing.kept_at = self.now if thing.kept_at is None else None
            case 16 if thing.kind == "result" and thing.kept_at is None:
                thing.is_forgotten = True
            case 17:  # another program
                self.foreign, space = Size(), self.space()
                self.foreign = Size(min(space.free_bytes, self.some(0.5).bytes), 0)

    def write(self):
        for thing in self.things.values():
            if thing.kind == "running":
                space = self.space()
                step = Size(min(thing.rate.bytes, space.free_bytes), min(thing.rate.inodes, space.free_inodes))
                thing.size = Size(thing.size.bytes + step.bytes, thing.size.inodes + step.inodes)
                if step != thing.rate or self.now >= thing.ends_at:
                    thing.kind, thing.at = "result", self.now
            elif thing.kind == "result" and thing.kept_at is None and self.now - thing.at > WEEK:
                thing.is_forgotten = True

    def survey(self, has_leader):
        def of(*kinds):
            return {name: each for name, each in self.things.items() if each.kind in kinds}

        jobs = {
            name: Standing(e.owner, kept_at_utc=e.kept_at) for name, e in of("result").items() if not e.is_forgotten
        }
        ended = [
            EndedSandbox(name=name, job=name, job_name=name, user="", ended_at_utc=e.at, size=e.size, logs=e.logs)
            for name, e in of("result").items()
        ]
        items = [result_of(each, Standings(jobs) if has_leader else None, self.now) for each in ended]
        sets = [
            StoredSet(name, each.owner if each.kind == "upload" else None, {name: each.size}, each.at - HOUR)
            for name, each in of("model", "upload").items()
        ]
        required = frozenset(name for name, each in self.things.items() if each.is_required)
        items += items_of(
            sets, Needed(required=required, final=frozenset(of("upload"))) if has_leader else None, (), self.now
        )
        for name, each in of("chunk").items():
            kind = "in_use" if each.is_required or not has_leader else "unused_bundle"
            items.append(Item(store="bundles", name=name, kind=kind, size=each.size, used_at_utc=each.at))
        self.growing = self.growth.growing({name: each.size for name, each in of("running").items()}, self.now)
        for name, each in of("running").items():
            growing = each.size if name in self.growing else Size()
            items.append(
                Item(store="running", name=name, kind="in_use", size=each.size, owner=each.owner, growing=growing)
            )
        return items, ended, Standings(jobs)

    def step(self):
        self.now += STEP_SECONDS * self.random.choice([1] * 30 + [100])
        self.act()
        self.write()
        has_leader = self.random.random() < 0.95
        for victim in budget.expired(self.survey(has_leader)[0], self.now):
            thing = self.things.pop(victim.item.name)
            assert (has_leader, thing.kept_at, self.now - thing.at >= WEEK) == (True, None, True), "expired early"
            self.seen["expired"] += 1

        items, ended, standings = self.survey(has_leader)
        before = self.space()
        victims = budget.choose(items, before.shortages(), FOR_A_JOB).victims
        assert has_leader or not victims, "something went without a leader"
        self.remove(victims, before)
        if has_leader:
            self.check_nothing_more_helps()
            for job in over_limit([each for each in ended if each.name in self.things], standings, self.total.bytes):
                self.things[job].kept_at = None
                self.seen["over_limit"] += 1
            assert max(self.held("bytes", kept=True).values(), default=0) <= self.total.bytes / 4
            self.seen["closed"] += report_of("data", self.space(), self.survey(has_leader)[0]).is_full_of_kept

    def held(self, unit, *, kept=False):
        """Return what each owner holds: results that are kept, or else the other results and growing sandboxes."""
        totals = Counter()
        for name, each in self.things.items():
            is_result = each.is_removable_result and not each.is_forgotten
            is_kept = each.kind == "result" and each.kept_at is not None
            if is_kept if kept else is_result or name in self.growing:
                totals[each.owner] += getattr(each.size, unit)
        return totals

    def remove(self, victims, before):
        units = {each.cause for each in victims if self.things[each.item.name].is_removable_result}
        unit = "inodes" if units == {"inodes"} else "bytes"
        held_before, losers = self.held(unit), set()
        for item, cause, keeps_logs in victims:
            thing = self.things.pop(item.name)
            assert thing.is_cache or thing.is_removable_result, f"{thing} is kept or in use"
            self.seen[f"{thing.kind} for {cause}"] += 1
            if thing.is_removable_result:
                is_short = before.free_bytes < before.room_bytes or before.free_inodes < before.room_inodes
                assert is_short, "a result went while there was room"
                is_fresh = thing.kind == "result" and not thing.is_forgotten and self.now - thing.at < 24 * HOUR
                assert not is_fresh or is_urgent(before), "a fresh result went although the node could work"
                assert not any(each.is_cache for each in self.things.values()), "a result went before a cache"
            if thing.is_removable_result and not thing.is_forgotten:
                assert not any(each.is_forgotten for each in self.things.values()), (
                    "a result went before a forgotten one"
                )
                losers.add(thing.owner)
            if keeps_logs:
                thing.size, self.things[item.name] = thing.logs, thing

        if len(units) == 1:
            after = self.space()
            reached = after.free_bytes >= 80 * MIB if unit == "bytes" else not after.free_inodes < after.inodes_min
            assert reached, "results went without ending the shortage"
            most_left = max((size for owner, size in self.held(unit).items() if owner not in losers), default=0)
            assert all(held_before[owner] >= most_left for owner in losers), "an owner lost while another held more"

    def check_nothing_more_helps(self):
        """A node stays short only if its results would not suffice, or are fresh, or a growing sandbox shields them."""
        space = self.space()
        if space.free_bytes < space.room_bytes:
            assert not any(each.is_cache for each in self.things.values())
            results = sum(each.size.bytes for each in self.things.values() if each.is_removable_result)
            has_fresh = any(each.kind == "result" and self.now - each.at < 24 * HOUR for each in self.things.values())
            is_held_back = self.growing or (has_fresh and not is_urgent(space))
            assert is_held_back or space.free_bytes + results < space.room_bytes, "the node stays short needlessly"


def is_urgent(space):
    return space.free_bytes < max(space.floor_bytes, 80 * MIB) or space.free_inodes <= 1.25 * space.inodes_min


def run(seed, steps=600):
    disk = Disk(seed)
    for _ in range(steps):
        disk.step()
    return disk.seen
