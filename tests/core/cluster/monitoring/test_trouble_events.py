"""Show which trouble each event begins or ends."""

from msgspec.structs import replace

from gpulayer.core.cluster.monitoring.troubles import recoveries, subject_gone, trouble_begun
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.state.event import Event
from tests.core.case_texts import check_cases
from tests.core.cluster.states import batch, gpu
from tests.core.sketch import NOW, job, node, state


def test_each_event_begins_or_ends_its_own_trouble(snapshot):
    daily = Schedule(owner="ann", spec=batch(), cron="0 3 * * *", timezone="UTC", next_utc=0.0, last_job="j-train")
    host = node("a", accelerators=(gpu("g0", index=0), gpu("g1", index=1, fault="errors")))
    cluster = state(host, job(batch()), replace(job(batch()), id="j-manual"), schedules={daily.key: daily})
    events = [
        (f"job.{kind}", "j-train", {}) for kind in ("crash_looping", "stalled", "recovered", "resumed", "submitted")
    ]
    events += [("job.submitted", "j-manual", {}), ("node.lost", "", {}), ("schedule.skipped", "", {})]
    events += [
        ("job.ended", id, {"result": result})
        for id in ("j-train", "j-manual", "j-gone")
        for result in ("succeeded", "failed", "cancelled")
    ]
    events += [
        (f"node.{kind}", "", {"id": "a"}) for kind in ("lost", "returned", "disk_low", "disk_recovered", "changed")
    ]
    events += [(f"backup.{kind}", "", {}) for kind in ("failed", "recovered")]
    events += [(f"schedule.{kind}", "", {"schedule": daily.key}) for kind in ("skipped", "removed")]
    cases = {}
    for kind, id, data in events:
        event = Event(
            source="log", epoch=0, seq=1, at_utc=NOW, kind=kind, job=id, node="a", text="text", data=tuple(data.items())
        )
        found = [trouble_begun(cluster, event), *recoveries(cluster, event), subject_gone(event)]
        cases[f"{kind} {id} {data}"] = list(filter(None, found))
    check_cases(snapshot, cases)
