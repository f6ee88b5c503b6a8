"""A rerun is warned about other inputs than the earlier job had, and only then."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.jobs.rerun_warnings import require_own_checkpoint, rerun_warnings
from gpulayer.model.errors import Refused
from tests.core.cluster.jobs.runs import PROJECT, run, state_of


def ran(job, attempts=1, **fields):
    times = {"submitted_at_utc": 100.0, "ended_at_utc": 200.0}
    return replace(job, replicas=(replace(job.replica(0), attempts=attempts),), **times | fields)


def warnings(earlier, rerun, *others):
    return [each.text for each in rerun_warnings(state_of(earlier, *others), earlier, rerun.spec)]


@pytest.mark.parametrize(
    ("repaired", "rerun", "is_warned"),
    [
        ({"commit": "c"}, {}, True),
        ({"commit": "a"}, {}, False),  # the evaluation's own code
        ({"commit": "b"}, {}, False),  # the code that the training has always had
        ({"commit": "c", "project": "/other"}, {}, False),
        ({"commit": "c"}, {"commit": "c"}, False),
        ({"commit": "c"}, {"commit": "d"}, False),
        ({"commit": "c"}, {"snapshot": None}, False),
    ],
)
def test_outputs_of_a_later_run_with_other_code(repaired, rerun, is_warned):
    earlier = run("eval", snapshot="1", after=("train",))
    new = run("new", **{"snapshot": "2", "after": ("again", "gone")} | rerun)
    found = warnings(earlier, new, run("train", commit="b"), run("again", **repaired))
    assert ["outputs of a later run with other code" in each and "again" in each for each in found] == [
        True
    ] * is_warned


@pytest.mark.parametrize(
    ("got", "rerun", "is_warned"),
    [
        (("kept", "pruned"), {"snapshot": "2"}, True),
        (("kept",), {"snapshot": "2"}, False),
        (("kept", "pruned"), {"snapshot": "1"}, False),
        (("kept", "pruned"), {"snapshot": "2", "gets": ("1",)}, False),
        (("kept", "pruned"), {}, False),
    ],
)
def test_outputs_of_a_pruned_job(got, rerun, is_warned):
    earlier = run("eval", snapshot="1", after=("train", "plain", "gone"), gets=got)
    found = warnings(earlier, run("new", **rerun), run("train", snapshot="kept"), run("plain"))
    assert ["j-gone" in each and "j-train" not in each for each in found] == [True] * is_warned


def test_outputs_that_no_pruned_job_has_written_are_not_missed():
    earlier = run("eval", snapshot="1", gets=("other",))
    assert warnings(earlier, run("new", snapshot="2")) == []


@pytest.mark.parametrize(
    ("options", "fields", "is_warned"),
    [
        ({}, {}, True),
        ({"checkpoint": f"{PROJECT}/x/../ck"}, {}, True),
        ({}, {"ended_at_utc": None}, True),
        ({}, {"ended_at_utc": 100.0}, False),
        ({}, {"attempts": 0}, False),
        ({}, {"first_run": "j-first"}, False),
        ({"checkpoint": "other"}, {}, False),
        ({"checkpoint": None}, {}, False),
        ({"nodes": ("n2",)}, {}, False),
    ],
)
def test_saves_of_another_job(options, fields, is_warned):
    earlier = ran(run("first", checkpoint="ck"))
    other = ran(run("other", **{"checkpoint": "ck"} | options), **fields)
    found = warnings(earlier, run("new", checkpoint="ck"), other)
    assert ["other (j-other)" in each for each in found] == [True] * is_warned


def test_jobs_without_a_checkpoint_share_no_saves():
    earlier, other = (ran(run(name)) for name in ("first", "other"))
    assert warnings(earlier, run("new"), other) == []
    require_own_checkpoint(state_of(other), replace(run("new").spec, argv=("x",)), "", has_saves=True)


def test_the_other_jobs_are_named_in_the_order_of_their_submits():
    earlier = ran(run("first", checkpoint="ck"))
    others = [ran(run(name, checkpoint="ck"), submitted_at_index=at) for name, at in (("b", 9), ("c", 8))]
    (text,) = warnings(earlier, run("new", checkpoint="ck"), *others)
    assert text.index("j-c") < text.index("j-b")


@pytest.mark.parametrize(
    ("is_live", "attempts", "has_saves", "is_refused"),
    [(True, 0, False, True), (False, 1, True, True), (False, 1, False, False), (False, 0, True, False)],
)
def test_a_new_command_never_resumes_from_the_saves_of_another(is_live, attempts, has_saves, is_refused):
    earlier = run("first", checkpoint="ck", has_ended=not is_live)
    state = state_of(ran(earlier, attempts, owner="ann"))
    spec = replace(earlier.spec, argv=("other",))
    require_own_checkpoint(state, earlier.spec, "ann", has_saves=has_saves)
    for owner, name in (("ann", "first"), ("bob", "another owner's job")):
        if is_refused:
            with pytest.raises(Refused, match=f"saves of {name} in {PROJECT}/ck, which has another command"):
                require_own_checkpoint(state, spec, owner, has_saves=has_saves)
        else:
            require_own_checkpoint(state, spec, owner, has_saves=has_saves)


def test_only_the_latest_writer_of_a_checkpoint_counts():
    old = replace(run("old", checkpoint="ck"), submitted_at_index=1)
    latest = replace(run("latest", checkpoint="ck"), submitted_at_index=2)
    latest = replace(latest, spec=replace(latest.spec, argv=("other",)))
    require_own_checkpoint(state_of(old, latest), latest.spec, "", has_saves=True)
    with pytest.raises(Refused, match="latest"):
        require_own_checkpoint(state_of(old, latest), old.spec, "", has_saves=True)
