"""The table and the CSV of `job list --sort`."""

from gpulayer.cli.jobs.ranking import note_mixed_projects, print_csv, print_ranking, require_complete
from tests.cli import transcripts
from tests.cli.statuses import NOW

shown = transcripts.shown


def row(name, loss, **changes):
    return {
        "name": name,
        "id": f"j-{name}",
        "task": None,
        "state": "succeeded",
        "result": None if loss is None else {"loss": loss},
        "gpu_hours": 0.5,
        "commit": None,
        "changes": None,
        "warning_codes": [],
        "note": None,
        "owner": "alice",
        "agent": None,
        "command_line": "python train.py --learning-rate 0.001",
        "directory": "/p",
        "submitted_at_utc": NOW,
        "missing": False,
        "final": True,
        "project": None,
        "after": [],
    } | changes


PREPARE = {"name": "prepare", "id": "j-p1", "task": None}
VARIED = [
    row("a", 0.123456789, commit="3f9c2d1aa", changes="a07be4ff", task=2, after=[PREPARE], agent="t-1"),
    row("b", 2, owner=None, warning_codes=["code_changed", "bad_result"], note="from attempt 1"),
    row("c", None, gpu_hours=None, after=[PREPARE | {"id": "j-p2", "task": 1}, {"name": "b", "id": "j-b", "task": 0}]),
]


def test_the_ranking_has_only_the_columns_that_differ(shown):
    plain = [row("a", 0.5), row("b", "diverged à " + "x" * 30)]
    with shown.case("one owner"):
        print_ranking(plain, "loss", rows_max=None)
    with shown.case("owners, agents, code and earlier jobs"):
        print_ranking(VARIED, "loss", rows_max=3)
    with shown.case("the first row"):
        print_ranking(VARIED, "loss", rows_max=1)
    with shown.case("a narrow terminal hides the ids", columns=60):
        print_ranking([row("a", 0.5), row("b", 0.6)], "loss", rows_max=None)
    with shown.case("but not those of namesakes", columns=60):
        print_ranking([row("a", 0.5), row("a", 0.6, id="j-a2")], "loss", rows_max=None)
    assert shown.text == shown.snapshot


def test_the_csv_has_the_sort_key_first_and_then_the_most_frequent(shown):
    with shown.case("several keys"):
        results = [{"z": 1, "a": [1, "é"], "name": True}, {"z": 2, "loss": 0.25}]
        print_csv([row("a", None, result=each) for each in results], "loss")
    with shown.case("code and earlier jobs"):
        print_csv(VARIED, None)
    assert shown.text == shown.snapshot


def test_a_ranking_that_may_mislead_says_so(shown):
    with shown.case("one project has scores"):
        note_mixed_projects([row("a", 1, project="/p"), row("b", None, project="/q"), row("c", 1)], "loss")
    with shown.case("two projects"):
        note_mixed_projects([row("a", 1, project="/p"), row("b", 1, project="/q")], "loss")
    with shown.case("complete"):
        require_complete([row("a", None), row("b", 1, gpu_hours=None), row("c", None, gpu_hours=None, task=1)])
    with shown.case("incomplete"):
        require_complete([row("old", None, gpu_hours=None), row("sweep", None, task=7, missing=True)])
    assert shown.text == shown.snapshot


def test_a_ranking_of_sweeps_with_one_name_names_their_tasks_by_id(capsys):
    print_ranking([row("grid", 0.1, id="j-old", task=1), row("grid", 0.2, task=2)], "loss", rows_max=None)
    table = capsys.readouterr().out
    assert ("j-old.1" in table, " grid.1" in table) == (True, False)
    print_ranking([row("grid", 0.1, task=1), row("grid", 0.2, task=2)], "loss", rows_max=None)
    assert " grid.1" in capsys.readouterr().out
