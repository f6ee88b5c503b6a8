"""Items and sandboxes for the tests of the disk budget."""

from typing import get_args

from gpulayer.core.disk.budget import Shortage, choose
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.ranks import FOR_A_JOB, Cost, Kind, rank_of
from gpulayer.core.disk.results import EndedSandbox

MIB = 2**20


def item(name, size, cost=Cost.RESULT, at=0, **more):
    store = "results" if cost >= Cost.RESULT else "weights"
    kind = next(each for each in get_args(Kind) if rank_of(each) is cost)
    return Item(store=store, name=name, kind=kind, size=Size(size, 1), used_at_utc=at, owner=name[:3], **more)


def gone(items, amount, **more):
    victims = choose(items, [Shortage(unit="bytes", amount=amount, **more)], FOR_A_JOB).victims
    return [each.name for each in victims]


def sandbox(job, size=MIB, at=0.0):
    return EndedSandbox(name=job, job=job, job_name=job, user="", ended_at_utc=at, size=Size(size, 1), logs=Size())
