"""Teams in Chromium: a class and its updated list, the filter of People, the GPU map, and usage by team."""

import csv
import shlex
import time
from datetime import UTC, date, datetime, timedelta

import pytest
from playwright.sync_api import expect

import gpulayer as gl
from gpulayer.core.usage.spans import Account, Segment, Span, to_ms
from gpulayer.runtime.storage import usage_db
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon
from tests.ui.browser import address_of, sign_in, watched_page
from tests.ui.class_steps import assert_accessible, button, check_class, confirm, open_class, shown
from tests.ui.steps import follow, region, row_of

LAST_MONTH = datetime.now(UTC).replace(day=1, hour=0) - timedelta(days=15)
MONTH_BEFORE = LAST_MONTH - timedelta(days=30)


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    """Provide a host on which GPUs were held in each of the last two months."""

    def held(owner, start, hours):
        since_ms = to_ms(start.timestamp())
        return Span(Account("j-a", "a", "n1", "H100", owner), since_ms, since_ms + hours * usage_db.HOUR_MS, 1000)

    made = Daemon(tmp_path_factory.mktemp("teams") / "n1", name="n1", config=TWO_GPUS)
    made.data_dir.mkdir(mode=0o700, parents=True)
    spans = held("vera", MONTH_BEFORE, 30), held("both", LAST_MONTH, 20), held("loner", LAST_MONTH, 5)
    records = Segment(0, to_ms(time.time()), spans)
    usage_db.add(made.data_dir / usage_db.FILE_NAME, [records], records.until_ms)
    try:
        made.start()
        set_team(made, "vision", members=["vera", "both"])
        set_team(made, "speech", members=["sam", "both"])
        yield made
    finally:
        made.end()


def set_team(daemon, name, **lists):
    daemon.call("POST", f"/v1/teams/{name}", lists)


def team_of(daemon, name):
    return next(team for team in daemon.call("GET", "/v1/teams")["teams"] if team["name"] == name)


def add(daemon, name, role="user"):
    return daemon.call("POST", "/v1/tokens", {"role": role, "user": name})


def test_a_class_becomes_a_team_and_an_updated_list_changes_only_who_joins_and_leaves(daemon, page):
    sign_in(page, daemon, "admin", "/people", user="eve")
    dialog = check_class(page, "ml-101", "ann", "bob", "cy", "dan")
    expect(dialog).to_contain_text("This creates the team ml-101.")
    button(dialog, "Add 4 people").click()
    expect(page.locator(".toast")).to_have_text("Added 4 people. Team ml-101: 4 joined, 0 left")

    add(daemon, "known")
    members = ["ann", "bob", "cy", "dan", "eve", "late", "token:ci"]
    set_team(daemon, "ml-101", members=members, nodes=["n1"])
    set_team(daemon, "robots", members=["cy"])
    dialog = check_class(page, "ml-101", "ann", "late", "known", "finn")
    dialog.get_by_label("GPU-hours per month").fill("20")
    dropped = dialog.get_by_label("Dropped out").get_by_role("listitem")
    expect(dropped).to_have_text(["bob", "cy (also in robots)", "dan", "eve (that is you)"])
    expect(dialog.get_by_role("checkbox", name="is the same person")).to_have_count(1)
    expect(button(dialog, "Update ml-101")).to_be_disabled()
    dialog.get_by_label("known is the same person").check()
    dialog.get_by_label("End the access of bob, dan now").check()
    assert_accessible(page)

    # Another admin changes a team meanwhile, so the click only shows the new preview.
    set_team(daemon, "robots", members=["cy", "dan"])
    button(dialog, "Update ml-101").click()
    expect(dialog.get_by_label("End the access of bob now")).to_be_checked()
    assert team_of(daemon, "ml-101")["members"] == members
    button(dialog, "Update ml-101").click()
    summary = "Added 3 people. Changed 1 person. Team ml-101: 2 joined, 4 left. Ended the access of 1 person"
    expect(page.locator(".toast")).to_have_text(summary)
    team = team_of(daemon, "ml-101")
    assert (team["members"], team["nodes"]) == (["ann", "finn", "known", "late", "token:ci"], ["n1"])
    people = {each["name"]: each for each in daemon.call("GET", "/v1/people")["owners"]}
    assert [people[name]["state"] for name in ("bob", "cy", "dan", "eve")] == ["ended", "active", "active", "active"]
    assert [len(people[name]["logins"]) for name in ("ann", "late", "known", "finn")] == [1, 1, 2, 1]
    assert daemon.call("GET", "/v1/policy")["owners"].keys() == {"ann", "late", "known", "finn"}

    daemon.call("POST", "/v1/people/ann/suspend")
    dialog = check_class(page, "ml-101", "ann", "late", "known")
    expect(dialog.get_by_label("Preview").get_by_role("listitem").first).to_contain_text("Stays locked out")
    button(dialog, "Update ml-101").click()
    expect(page.locator(".toast")).to_have_text("Team ml-101: 0 joined, 1 left")
    assert daemon.client().person("finn")["state"] == "active"
    extended = daemon.call("POST", "/v1/people/bob/extend", {"until_utc": time.time() + 86400})
    assert extended["state"] == "active"


@pytest.mark.full
def test_a_refused_team_keeps_the_tokens_and_ends_no_access(daemon, page):
    add(daemon, "stays")
    set_team(daemon, "refused", members=["stays"])
    page.route("**/v1/teams/refused", lambda route: route.fulfill(status=409, json={"message": "the test refuses"}))
    sign_in(page, daemon, "admin", "/people", user="eve")
    dialog = check_class(page, "refused", "gus")
    expect(button(dialog, "Update refused")).to_be_visible()
    dialog.get_by_label("Team", exact=True).fill("ML 101")
    expect(dialog).to_contain_text("A team's name has up to 63 characters")
    expect(button(dialog, "Check the names")).to_be_disabled()
    dialog.get_by_label("Team", exact=True).fill("refused")
    button(dialog, "Check the names").click()
    dialog.get_by_label("End the access of stays now").check()
    button(dialog, "Update refused").click()
    logins = region(page, "Logins for the class")
    expect(logins).to_contain_text("Added 1 person. Setting the team refused failed.")
    expect(button(logins, "Download CSV")).to_be_visible()
    assert daemon.client().person("stays")["state"] == "active"


def test_people_are_filtered_by_team_and_one_click_selects_exactly_the_team(daemon, page):
    for name in ("ida", "jo", "other"):
        add(daemon, name)
    set_team(daemon, "seminar", members=["ida", "jo", "absent"])
    sign_in(page, daemon, "admin", "/people", user="eve")
    page.get_by_label("Select other").check()
    page.get_by_label("Team", exact=True).select_option("seminar")
    expect(region(page, "People").get_by_role("link")).to_have_text(["ida", "jo"])
    expect(region(page, "People")).to_contain_text("1 member without a login")
    button(page, "Select the team").click()
    assert_accessible(page)
    button(page.get_by_role("group", name="Selection"), "Suspend").click()
    expect(page.get_by_label("Who is affected")).to_have_text("Applies to: ida, jo")


def test_the_map_names_the_hosts_team_and_its_guests_and_usage_adds_up_over_months(daemon, page):
    set_team(daemon, "vision", nodes=["n1"])
    for name in ("vera", "sam"):
        client = gl.connect(daemon.url, token=add(daemon, name, "submit")["token"])
        client.submit_document(gl.batch(["sleep", "600"], name=f"of-{name}", gpus=1, preemptible=True))
    sign_in(page, daemon, "read")
    expect(page.locator(".map .node")).to_contain_text("team vision")
    expect(page.locator(".map .gpu", has_text="of-sam").locator(".owner")).to_have_text("guest · sam")
    expect(page.locator(".map .gpu", has_text="of-vera").locator(".owner")).to_have_text("vera")
    assert_accessible(page)

    page.get_by_role("link", name="Usage", exact=True).click()
    page.get_by_label("Group").select_option("By team")
    lines = region(page, "GPU-hours by team and GPU model").locator("tbody tr")
    expect(lines.filter(has_text="vision").locator("[data-label=Lent]")).to_have_text("<0.1")
    expect(lines.filter(has_text="speech").locator("[data-label=Borrowed]")).to_have_text("<0.1")
    page.get_by_label("Month", exact=True).select_option(f"{MONTH_BEFORE:%B %Y}")
    page.get_by_label("Last month").select_option(f"{LAST_MONTH:%B %Y}")
    page.reload()
    # The teams did not exist in those months.
    expect(lines.locator("td:first-child")).to_have_text(["No team", "Total"])
    expect(lines.locator("td:nth-child(2)")).to_have_text(["55.0", "55.0"])
    assert_accessible(page)
    with page.expect_download() as started:
        button(page, "Download CSV").click()
    assert started.value.suggested_filename == f"gpu-hours-by-team-{MONTH_BEFORE:%Y-%m}-to-{LAST_MONTH:%Y-%m}.csv"
    printed = daemon.cli(*shlex.split(page.locator(".copyable code").text_content())[1:]).stdout
    texts = started.value.path().read_text(), printed
    downloaded, expected = (list(csv.reader(text.splitlines(), quoting=csv.QUOTE_NONNUMERIC)) for text in texts)
    assert downloaded == expected


def test_membership_alone_gives_no_login_to_a_removed_person_or_to_a_unix_account(daemon, page):
    add(daemon, "gone")
    daemon.call("DELETE", "/v1/people/gone")
    set_team(daemon, "old", members=["gone", "nobody"])
    sign_in(page, daemon, "admin", "/people", user="eve")
    dialog = check_class(page, "old", "gone", "nobody")
    expect(dialog.get_by_role("checkbox", name="is the same person")).to_have_count(2)
    expect(button(dialog, "Update old")).to_be_disabled()
    daemon.call("DELETE", "/v1/teams/old")


def downloaded_validity(page):
    logins = region(page, "Logins for the class").last
    with page.expect_download() as download:
        button(logins, "Download CSV").click()
    button(logins, "Done").click()
    rows = csv.DictReader(download.value.path().read_text().splitlines())
    return {row["name"]: row["token_is_valid"] for row in rows}


def choose_team(page, team):
    follow(page, "Nodes")
    follow(page, "n1")
    button(page, "Change team").click()
    page.get_by_role("dialog").get_by_role("combobox").select_option(team)
    return page.get_by_role("dialog")


def test_a_class_gets_a_host_a_late_student_and_more_time_and_gives_the_host_back(make_daemon, browser):
    daemon = make_daemon(name="n1", config=TWO_GPUS).start()
    outsider = gl.connect(daemon.url, token=add(daemon, "olga", "submit")["token"])
    first = outsider.submit(gl.batch(["sleep", "600"], name="first", gpus=1))
    daemon.wait_job(first.id, lambda status: status["state"] == "running")
    outsider.submit_document(gl.batch(["true"], name="queued", gpus=2))
    last_day = date.today() + timedelta(days=200)
    later_day = last_day + timedelta(days=30)
    # In this time zone, a day ends on the next day of UTC.
    with watched_page(browser, timezone_id="America/Los_Angeles") as page:
        sign_in(page, daemon, "admin", user="eve")
        dialog = open_class(page, "ml-101")
        dialog.get_by_label("Class list").fill("ann\nbob")
        dialog.get_by_label("Last day").fill(str(last_day))
        dialog.get_by_label("GPUs at a time").fill("1")
        button(dialog, "Check the names").click()
        button(dialog, "Add 2 people").click()
        expect(dialog).to_be_hidden()
        assert downloaded_validity(page) == dict.fromkeys(["ann", "bob"], f"until {shown(last_day)}")

        choose_team(page, "ml-101")
        expect(dialog).to_contain_text("first of olga on n1")
        expect(dialog).to_contain_text("queued of olga")
        assert team_of(daemon, "ml-101")["nodes"] == []
        confirm(page, "Give to ml-101")
        expect(page.locator(".facts")).to_contain_text("ml-101")
        outsider.submit_document(gl.batch(["sleep", "600"], name="borrower", gpus=1, preemptible=True))
        page.goto(address_of(daemon) + "/jobs/borrower")
        expect(page.locator("main")).to_contain_text("guest of the team ml-101")

        open_class(page, "ml-101")
        expect(dialog.get_by_label("Class list")).to_have_value("ann\nbob\n")
        expect(dialog.get_by_label("Last day")).to_have_value(str(last_day))
        expect(dialog.get_by_label("GPUs at a time")).to_have_value("1")
        dialog.get_by_label("Class list").fill("ann\nbob\nlate")
        button(dialog, "Check the names").click()
        button(dialog, "Update ml-101").click()
        expect(row_of(page, "late")).to_contain_text(f"until {shown(last_day)}")
        expect(row_of(page, "late")).to_contain_text("in ml-101")
        assert daemon.client().person("late")["max_gpus"] == 1

        daemon.call("POST", "/v1/policy", {"owner": "bob", "limits": {"max_gpus": 2}})
        open_class(page, "ml-101")
        dialog.get_by_label("Last day").fill(str(later_day))
        dialog.get_by_label("GPUs at a time").fill("0.5")
        button(dialog, "Check the names").click()
        expect(dialog.get_by_label("Changes for members").get_by_role("listitem")).to_have_text(
            [
                f"Last day becomes {shown(later_day)}: ann, bob, late",
                "GPUs at a time becomes 0.5: ann, late",
                "GPUs at a time stays 2: bob",
            ]
        )
        confirm(page, "Update ml-101")
        for name, gpus in {"ann": 0.5, "bob": 2, "late": 0.5}.items():
            expect(row_of(page, name)).to_contain_text(f"until {shown(later_day)}")
            person = daemon.client().person(name)
            assert (person["max_gpus"], len(person["logins"])) == (gpus, 1)
            assert person["logins"][0]["expires_at_utc"] == person["end_date_utc"]
        button(region(page, "Logins for the class").last, "Done").click()
        assert downloaded_validity(page) == {"late": f"until {shown(later_day)}"}
        follow(page, "late")
        expect(region(page, "Access")).to_contain_text("ml-101")
        assert_accessible(page)

        choose_team(page, "No team")
        expect(dialog).to_contain_text("now common: n1")
        confirm(page, "Make it common")
        assert team_of(daemon, "ml-101")["nodes"] == []
        follow(page, "Nodes")
        button(region(page, "Teams"), "Delete").click()
        expect(dialog.get_by_label("These people leave").get_by_role("listitem")).to_have_text(["ann", "bob", "late"])
        confirm(page, "Delete")
        expect(region(page, "Teams")).to_contain_text("No teams.")
        assert_accessible(page)


@pytest.mark.full
def test_the_file_and_the_dialogs_state_each_persons_own_end(daemon, page):
    for name in ("early", "over", "paused"):
        add(daemon, name)
    early_end = daemon.client().set_end_date("early", "+10d")["end_date_utc"]
    daemon.call("POST", "/v1/people/over/end-date", {"end_date_utc": (ended := time.time() - 1)})
    daemon.call("POST", "/v1/people/paused/suspend")
    early_day, ended_day = (shown(date.fromtimestamp(each)) for each in (early_end, ended))
    sign_in(page, daemon, "admin", "/people", user="eve")
    dialog = check_class(page, "", "early same", "over same", "paused same")
    button(dialog, "Add 3 people").click()
    expect(dialog).to_be_hidden()
    assert downloaded_validity(page) == {
        "early": f"until {early_day}",
        "over": f"not since {ended_day}",
        "paused": "not while suspended",
    }

    daemon.call("POST", "/v1/people/over/suspend")
    page.goto(address_of(daemon) + "/people/over")
    button(page, "Restore").click()
    expect(dialog).to_contain_text(f"Their access ended on {ended_day}")
    expect(dialog).not_to_contain_text("work again")

    page.goto(address_of(daemon) + "/people")
    for name in ("early", "paused"):
        page.get_by_label(f"Select {name}").check()
    button(page.get_by_role("group", name="Selection"), "Extend").click()
    expect(dialog.get_by_label("New last day")).to_have_value(str(date.fromtimestamp(early_end)))
    expect(button(dialog, "Extend")).to_be_disabled()
    dialog.get_by_label("New last day").fill(str(day := date.today() + timedelta(days=20)))
    expect(dialog).to_contain_text(f"Extended from {early_day}: early")
    confirm(page, "Extend")
    expect(row_of(page, "early")).to_contain_text(f"until {shown(day)}")
