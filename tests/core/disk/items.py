"""Items and sandboxes for the tests of the disk budget."""

from gpulayer.core.disk.budget import Shortage, choose
from gpulayer.core.disk.items import Cost, Item, Size
from gpulayer.core.disk.results import EndedSandbox

MIB = 2**20


def item(name, size, cost=Cost.RESULT, at=0, **more):
    kind = "results" if cost >= Cost.FORGOTTEN else "weights"
    return Item(kind=kind, name=name, cost=cost, size=Size(size, 1), used_at_utc=at, owner=name[:3], **more)


def gone(items, amount, **more):
    victims = choose(items, [Shortage(cause="space", unit="bytes", amount=amount, **more)]).victims
    return [each.item.name + " but its logs" * each.keeps_logs for each in victims]


def sandbox(job, size=MIB, at=0.0):
    return EndedSandbox(name=job, job=job, job_name=job, user="", ended_at_utc=at, size=Size(size, 1), logs=Size())
