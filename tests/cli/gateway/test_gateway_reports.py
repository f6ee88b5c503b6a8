"""What the CLI prints about a service's URL, a key's limits, used tokens and recent requests."""

from gpulayer.cli.gateway.key_limits import LimitOptions, allowance_lines, limits_text
from gpulayer.cli.gateway.request_report import print_requests
from gpulayer.cli.gateway.token_report import print_token_csv, print_token_table
from gpulayer.cli.gateway.urls import lines_after_update, url_lines
from gpulayer.model.errors import Unreachable
from tests.cli import transcripts
from tests.cli.statuses import JOB, NOW, service

shown = transcripts.shown

URL = {"name": "web", "url": "http://gpu1/web/", "base_url": "http://gpu1/v1", "public": False, "tcp": None}
URL |= {"models": []}
OPEN = {"text": "web is open at port 20000", "hint": "close it"}
NO_LIMITS = dict.fromkeys(("requests_per_minute", "tokens_per_minute", "concurrent_requests", "budget_tokens"), 0)
NO_LIMITS |= {"budget_period": "month", "models": [], "background": False}
SPENT = {"tokens_today": 10, "tokens_this_month": 300}


def test_a_url_comes_with_every_way_around_its_key(shown):
    documents = {
        "an older leader": URL,
        "closed": URL | {"open_port": None},
        "open": URL | {"open_port": OPEN},
        "a public model": URL | {"public": True, "models": ["a", "b"]},
        "also TCP": URL | {"open_port": None, "tcp": "gpu1:5432"},
        "only TCP": URL | {"url": "tcp://gpu1:5432", "tcp": "gpu1:5432"},
        "unknown": Unreachable("no leader"),
    }
    for title, document in documents.items():
        with shown.case(title):
            shown.lines(url_lines(shown.handle(JOB, url_document=document), wait=False))
    updates = {
        "an update of something else": (["gpus"], service(open_port=OPEN)),
        "newly exposed": (["model"], service(gateway={"http": True})),
        "no longer exposed": (["expose"], service()),
        "without a status": (["expose"], Unreachable("no leader")),
    }
    for title, (changed, status) in updates.items():
        job = shown.handle(JOB, status=status, url_document=URL, quiet=["status"])
        with shown.case(title):
            shown.lines(lines_after_update(job, changed))
    assert shown.text == shown.snapshot


def test_the_limits_of_a_key_are_parsed_and_described(shown):
    options = [
        {},
        {"rpm": "60", "tpm": "50k", "concurrency": "0", "background": False},
        {"budget": "2M/day", "model": ("a", "b")},
        {"budget": "1.5b/month", "model": ("",)},
        {"budget": "0"},
        {"budget": "0/week"},
        {"budget": "2M"},
        {"rpm": "-1"},
        {"tpm": "1.2345k"},
    ]
    for each in options:
        with shown.case(str(each)):
            shown.returns(LimitOptions(**each).given())
    every = {"requests_per_minute": 1, "tokens_per_minute": 2, "concurrent_requests": 3, "budget_tokens": 400}
    every |= {"budget_period": "day", "models": ["a", "b"], "background": True}
    with shown.case("descriptions"):
        for limits in (None, NO_LIMITS, NO_LIMITS | {"budget_tokens": 400}, every):
            shown.returns(limits_text(SPENT | {"limits": limits}))
    nothing = SPENT | {"name": "ann", "limits": None, "models": [], "base_url": None, "needs_cluster_ca": False}
    budget = {"gpu_hours_left": 1.23456, "gpu_hours": 100.0, "low": True, "renews_at_utc": NOW}
    allowances = [
        {"needs_cluster_ca": True},
        {"models": [{"name": "a"}, {"name": "b"}], "outside_budget_left": 0},
        {"models": [{"name": "a"}], "base_url": "https://gpu1/v1", "needs_cluster_ca": True},
        {"limits": NO_LIMITS | {"budget_tokens": 400, "budget_period": "day"}, "gpu_budget": budget},
        {"limits": NO_LIMITS | {"budget_tokens": 400}, "gpu_budget": budget | {"low": False, "gpu_hours_left": 56.789}},
        {"limits": NO_LIMITS | {"concurrent_requests": 3}},
        {"agent": {"gpu_hours_left": None, "gpu_hours_used": 0.5, "secrets": []}},
        {"agent": {"gpu_hours_left": 0, "gpu_hours": 8.0, "secrets": ["A", "B"]}},
    ]
    for each in allowances:
        with shown.case(f"an allowance with {', '.join(each)}"):
            shown.lines(allowance_lines(nothing | each, lambda: "/home/ann/ca.pem"))
    assert shown.text == shown.snapshot


def test_used_tokens_are_listed_by_time_with_aligned_numbers(shown):
    counts = {"requests": 1200, "input_tokens": 1_234_567, "cached_tokens": 5, "output_tokens": 8900}
    counts |= {"estimated_requests": 0, "gpu_hours": 1.5, "gpu_hours_per_million_tokens": 1.20631}
    later = counts | {"since_utc": NOW - 3600, "key": "k-1", "label": "chat"}
    earlier = later | {"since_utc": NOW - 7200, "label": None, "input_tokens": 7, "gpu_hours": None}
    report = {"columns": ["since_utc", "key"], "rows": [later, earlier], "total": counts}
    report |= {"since_utc": NOW - 7200, "until_utc": NOW}
    with shown.case("a table"):
        print_token_table(report)
    with shown.case("with estimates"):
        rows = [later | {"since_utc": None}] * 2
        print_token_table(report | {"columns": ["key"], "rows": rows, "total": counts | {"estimated_requests": 2}})
    with shown.case("no rows"):
        print_token_table(report | {"rows": []})
    with shown.case("CSV"):
        print_token_csv(report)
    assert shown.text == shown.snapshot


def test_recent_requests_are_listed_oldest_first_with_their_detours(shown):
    unknown = ("owner", "key", "model", "target", "replica", "first_token_seconds", "input_tokens", "status", "reason")
    refused = dict.fromkeys(unknown) | {"id": "r-1", "ended_at_utc": NOW - 9, "held_seconds": 0, "moves": []}
    refused |= {"outcome": "abandoned"}
    served = refused | {"id": "r-2", "owner": "ann", "key": "k-1", "model": "qwen", "target": "web", "replica": 0}
    served |= {"forwarded_for": "10.0.0.9", "address": "10.0.0.2", "first_token_seconds": 0.25, "held_seconds": 2}
    served |= {"input_tokens": 0, "output_tokens": 7, "status": 200, "outcome": "ok", "reason": "it was retried"}
    served |= {"moves": [{"target": "old", "reason": "no replica"}]}
    for columns in (None, 80):
        with shown.case(f"{columns or 'no'} columns", columns=columns):
            print_requests({"requests": [served, refused], "missing": []}, json=False)
    for json in (False, True):
        with shown.case(f"two silent nodes, {json=}"):
            print_requests({"requests": [], "missing": ["gpu2", "gpu3"]}, json=json)
    assert shown.text == shown.snapshot
