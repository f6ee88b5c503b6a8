"""When a waiting job's outlook is news, and how the limits of an owner are written."""

from gpulayer.cli.scheduling.limit_options import limit_of
from gpulayer.cli.scheduling.outlook import OutlookNews, outlook_lines
from gpulayer.optional.notebooks.rules import notebook_name
from tests.cli import transcripts
from tests.cli.statuses import FETCHING, NOW, ROLLOUT, batch, outlook, replica, tasks

shown = transcripts.shown


def other(name, how="ends", owner="ann", gone_by_utc=None):
    return {"name": name, "owner": owner, "replica": 0, "node": "gpu1", "how": how, "gone_by_utc": gone_by_utc}


def waiting(found, why=None, **changes):
    return batch(replica("waiting", why), **{"state": "waiting", "owner": "ann", "outlook": found} | changes)


def test_an_outlook_names_its_reservation_and_who_is_in_the_way(shown):
    in_the_way = [
        other("a", gone_by_utc=NOW + 89.5),
        other("b", owner=None),
        other("c", "yields", gone_by_utc=NOW - 5),
        other("d", "stays"),
        other("e", "vanishes"),
    ]
    outlooks = {
        "a node is reserved": outlook(reserved=True, nodes=["gpu1"], reserved_since_utc=NOW - 30, start_by_utc=NOW),
        "a quota is reserved": outlook("unknown", reserved=True, start_by_utc=NOW + 5, hint="ask for less"),
        "a crowd": outlook(in_the_way=in_the_way, behind=[other(name, owner=None) for name in "uvwxyz"]),
    }
    for title, each in outlooks.items():
        with shown.case(title):
            shown.lines(outlook_lines(each))
    assert shown.text == shown.snapshot


def test_an_outlook_is_repeated_only_when_the_expected_start_changes(shown):
    def blocked_by(*others):
        return outlook("never", in_the_way=list(others))

    notebook = other(notebook_name("ann"), "stays")
    stories = {
        "shifts of 59s and 60s": [waiting(outlook(start_by_utc=NOW + at)) for at in (600, 659, 660, 300)],
        "it becomes unknown": [waiting(outlook("unknown")), waiting(outlook("unknown")), waiting(outlook())],
        "no news": [
            waiting(outlook("now")),
            waiting(outlook("never")),
            waiting(outlook(), rollout=ROLLOUT),
            waiting(outlook(), state="idle"),
            waiting(outlook(), state="running", tasks=tasks()),
            waiting(outlook(), FETCHING),
        ],
        "a waiting array": [waiting(outlook(), tasks=tasks())],
        "a running job with a waiting replica": [waiting(outlook(), state="running")],
        "a download behind another job": [waiting(outlook(in_the_way=[other("a", owner="bob")]), FETCHING)],
        "its owner's jobs": [waiting(blocked_by(other("b"), other("a", "stays"), other("c", "moves"), other("train")))],
        "its owner's notebook": [waiting(blocked_by(notebook))],
        "both": [waiting(blocked_by(notebook, other("a")))],
        "no owners": [waiting(blocked_by(other("a", owner=None)), owner=None)],
    }
    for title, statuses in stories.items():
        with shown.case(title):
            news = OutlookNews("gpulayer: ")
            shown.lines(line for status in statuses for line in news.lines(status))
    assert shown.text == shown.snapshot


def test_each_kind_of_limit_has_its_own_units_and_bounds(shown):
    values = {
        "max-gpus": ["unlimited", "default", 0, "2.5", "two", -1],
        "gpu-hours": ["200/month", "200/day"],
        "max-priority": [100, 101],
        "max-timeout": ["2h"],
        "max-cpus": ["1.5"],
        "max-memory": ["2GiB"],
        "rpm": [" 1.5K ", 0, "1.5"],
    }
    for option, given in values.items():
        for value in given:
            with shown.case(f"--{option} {value}"):
                shown.returns(limit_of(option, value))
    assert shown.text == shown.snapshot
