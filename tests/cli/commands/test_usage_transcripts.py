"""The requests and the output of gpulayer usage."""

from tests.cli.commands.responses import DAY, HOUR, NOW


def row(hours, model="H100", job="train", node="gpu1", job_id="j-1"):
    return {"job_id": job_id, "job": job, "node": node, "model": model, "gpu_hours": hours}


def report(*rows, **more):
    usual = {"since_utc": NOW - DAY, "until_utc": NOW, "columns": ["job_id", "job", "node", "model"], "gaps": []}
    usual |= {"omitted_rows": 0, "is_complete": True, "is_exact": True}
    return {"GET /usage": usual | {"rows": list(rows), "gpu_hours": sum(each["gpu_hours"] for each in rows)} | more}


def test_the_table_adds_totals_by_model_only_if_they_say_something_new(shell):
    mixed = report(row(123456.5, "A100"), row(100000), row(50000, job="", job_id=""), row(0.0004, node=None), row(0))
    shell.run("usage", mixed)
    shell.run("usage --csv", mixed)
    shell.run_with_json("usage", report(row(2), row(0.0005)))
    shell.run("usage --by node,model", report(row(2), row(1, "A100"), columns=["node", "model"]))
    shell.run("usage", report())
    shell.assert_transcript()


def test_an_incomplete_report_names_what_is_missing(shell):
    def gap(reason):
        return {"since_utc": NOW - DAY, "until_utc": NOW - DAY + HOUR, "reason": reason}

    shell.run("usage", report(gaps=[gap("expired")], is_complete=False))
    shell.run("usage --json", report(gaps=[gap("expired"), gap("not_recorded")], is_complete=False))
    shell.run("usage --json", report(omitted_rows=3, is_complete=False))
    shell.run("usage --json", report(is_exact=False))
    shell.assert_transcript()


def test_the_window_and_the_options_are_checked(shell):
    shell.script = report()
    for options in (
        "--since 2d --until 1d",
        "--since 1d --until 1d",
        "--since 0s",
        "--since 1960-01-01 --until 9000-01-01",
        "--since 1d --until 2d",
        "--since 2999-01-01",
        "--since 3M",
        "--csv",
        "--requests --tokens",
        "--requests --by job",
    ):
        shell.run(f"usage {options} --json")
    shell.run("usage --match failed --csv")
    shell.assert_transcript()


def test_tokens_and_requests_come_from_the_gateways(shell):
    shell.script = {"GET /usage/tokens": {"rows": []}, "GET /usage/requests": {"requests": [], "missing": []}}
    shell.run("usage --tokens --json")
    shell.run("usage --tokens --by key --since 2d --until 1d --json")
    shell.run("usage --match failed --since 2d --until 1d --json")
    shell.run("usage --requests --json", {"GET /usage/requests": {"requests": [], "missing": ["gpu2"]}})
    shell.assert_transcript()
