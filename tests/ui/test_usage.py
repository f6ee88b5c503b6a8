"""The professor's question in Chromium: who has used the GPUs in a month?"""

import csv
import shlex
import time
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from gpulayer.core.usage.spans import Account, Segment, Span, to_ms
from gpulayer.runtime.storage import usage_db
from tests.integration.daemon import Daemon, wait_for
from tests.ui.browser import address_of, sign_in
from tests.ui.steps import MARKUP, assert_shows_markup_as_text, follow, region

TABLE = "GPU-hours by person and GPU model"


def month(offset):
    """Return the start of the month that is `offset` months after the current one."""
    today = datetime.now(UTC)
    year, index = divmod(12 * today.year + today.month - 1 + offset, 12)
    return datetime(year, index + 1, 1, tzinfo=UTC)


def held(owner, model, start, hours, *, hours_before=0):
    since_ms = to_ms(start.timestamp()) - hours_before * usage_db.HOUR_MS
    return Span(Account("j-a", "train", "n1", model, owner), since_ms, since_ms + int(hours * usage_db.HOUR_MS), 1000)


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    """Provide a daemon with the records of the last month. Those of more than 400 days ago have expired."""
    spans = (
        held("alice", "H100", month(-1), 110, hours_before=10),
        held("alice", MARKUP, month(-1), 20.5),
        held("bob", "H100", month(-1), 60),
        held("token:ci", MARKUP, month(-1), 19.5),
        held("", "H100", month(-1), 0.01),
        held("gone", "H100", month(-20), 1),
    )
    started = Daemon(tmp_path_factory.mktemp("usage"), config="[storage]\nsnapshot_every = 3\n")
    started.data_dir.mkdir(mode=0o700)
    records = Segment(0, to_ms(month(0).timestamp()), spans)
    usage_db.add(started.data_dir / usage_db.FILE_NAME, [records], to_ms(time.time()))
    try:
        started.start()
        # Until its first snapshot, a new cluster knows that it has never held a GPU, and so reports no gap.
        for action in ("cordon", "uncordon") * 2:
            started.call("POST", f"/v1/nodes/{started.name}/{action}")
        wait_for(lambda: started.call("GET", "/v1/usage?since_utc=0")["gaps"])
        yield started
    finally:
        started.end()


def download(page):
    with page.expect_download() as started:
        page.get_by_role("button", name="Download CSV").click()
    return started.value.suggested_filename, started.value.path().read_text()


def parsed(text):
    return list(csv.reader(text.splitlines(), quoting=csv.QUOTE_NONNUMERIC))


def cells(page):
    return [row.locator("td").all_inner_texts() for row in region(page, TABLE).locator("tbody tr").all()]


@pytest.mark.parametrize("role", ["read", pytest.param("user", marks=pytest.mark.full)])
def test_last_months_hours_are_shown_and_exported_as_the_command_reports_them(page, daemon, role):
    sign_in(page, daemon, role, "/usage", user="carol")
    expect(page.get_by_text("No use of a GPU is recorded")).to_contain_text(f"{month(0):%B %Y} so far")
    expect(page.get_by_role("button", name="Next month")).to_be_disabled()
    page.get_by_role("button", name="Previous month").click()

    expect(page.locator(".total b")).to_have_text(["200.0", "2", "alice", "H100"])
    assert page.url.endswith(f"?month={month(-1):%Y-%m}")
    expect(region(page, "By person").get_by_role("listitem").first).to_have_text("alice120.5")
    expect(page.locator("main .notice.good")).to_contain_text("has no gaps")
    assert_shows_markup_as_text(page, region(page, "By GPU model"))
    assert cells(page) == [
        ["alice", "120.5", "60%", "100.0", "20.5"],
        ["bob", "60.0", "30%", "60.0", "–"],
        ["API token ci", "19.5", "10%", "–", "19.5"],
        ["No recorded owner", "<0.1", "<1%", "<0.1", "–"],
        ["Total", "200.0", "100%", "160.0", "40.0"],
    ]
    expect(page.locator("main .notice.warn")).to_have_count(0)

    page.get_by_label("Find a person").fill("BOB")
    expect(page.get_by_text("the CSV still cover everyone")).to_be_visible()
    assert [row[:2] for row in cells(page)] == [["bob", "60.0"], ["Total of the matches", "60.0"]]
    name, text = download(page)
    assert name == f"gpu-hours-{month(-1):%Y-%m}.csv"
    printed = daemon.cli(*shlex.split(page.locator(".copyable code").text_content())[1:])
    assert printed.returncode == 0, printed.stderr
    assert parsed(text) == parsed(printed.stdout)

    follow(page, "token usage")
    follow(page, "GPU-hours by person")
    page.get_by_label("Month", exact=True).select_option(f"{month(-2):%B %Y}")
    expect(page.locator(".total b").first).to_have_text("10.0")


def test_a_month_without_a_whole_record_says_why(page, daemon):
    sign_in(page, daemon, "read", f"/usage?month={month(-20):%Y-%m}")
    notice = page.locator("main .notice.warn")
    expect(notice).to_contain_text(f"The record of {month(-20):%B %Y} is incomplete")
    expect(notice).to_contain_text(f"{month(-19):%Y}, 00:00 UTC have expired")
    expect(page.get_by_role("button", name="Download CSV")).to_be_disabled()

    page.goto(f"{address_of(daemon)}/usage?month={month(2):%Y-%m}")
    expect(page.get_by_text(f"{month(2):%B %Y} has not begun")).to_be_visible()
    page.goto(f"{address_of(daemon)}/usage?month=2026-13")
    expect(notice).to_contain_text('"2026-13" is not a month')

    # One daemon cannot lose records, so these are added to its response.
    def with_faults(route):
        report = route.fetch().json()
        gap = {"since_utc": report["since_utc"], "until_utc": report["since_utc"] + 5400, "reason": "not_recorded"}
        route.fulfill(json=report | {"gaps": [gap], "omitted_rows": 2, "is_complete": False, "is_exact": False})

    page.route("**/v1/usage?*", with_faults)
    page.get_by_role("button", name="Previous month").click()
    expect(notice.first).to_contain_text("01:30 UTC are missing")
    expect(notice.first).to_contain_text("omits its 2 smallest rows")
    expect(notice.last).to_contain_text("The figures are estimates")
    assert download(page)[0] == f"gpu-hours-{month(-1):%Y-%m}-incomplete-estimated.csv"
