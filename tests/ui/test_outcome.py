"""The page of an ended job: its duration, output and files."""

import hashlib
import itertools
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from gpulayer.api.sessions.listing import ENTRIES_MAX
from tests.integration.conftest import cluster as cluster
from tests.integration.daemon import wait_for
from tests.integration.programs import sh
from tests.ui.browser import PHONE, address_of, relay, sign_in
from tests.ui.steps import region

MARKUP = "<img src=x onerror=alert(1)>"


def finished(daemon, script, **options):
    job = daemon.batch(sh(script), name="train", **options)
    daemon.wait_ended(job)
    return job


def download(page, name):
    with page.expect_download() as started:
        page.get_by_role("button", name=f"Download {name}", exact=True).click()
    return Path(started.value.path()).read_bytes()


def test_a_finished_job_shows_its_outcome_and_its_files_are_only_downloaded(page, make_daemon, tmp_path):
    """The page had an empty plot instead, and the list only the name."""
    daemon = make_daemon().start()
    script = f"mkdir out; echo '{MARKUP}' | tee 'out/{MARKUP}.html'; ln -s {tmp_path} outside; ln -s out latest"
    job = finished(daemon, script)
    page.set_viewport_size(PHONE)
    sign_in(page, daemon, "admin", "/jobs?state=ended")
    page.get_by_role("row").filter(has_text="mkdir out").get_by_role("link", name="train").click()
    expect(page.locator("main")).to_contain_text(re.compile(r"Duration[\d.]+s"))
    expect(region(page, "End of the output")).to_contain_text(MARKUP)
    expect(region(page, "Files").get_by_role("table").get_by_role("link")).to_have_text(["out/", "latest/"])
    expect(page.locator(".plot")).to_have_count(0)

    text_box = (
        "(tab) => { const r = new Range(); r.selectNodeContents(tab); return r.getBoundingClientRect().toJSON() }"
    )
    for left, right in itertools.pairwise(tab.evaluate(text_box) for tab in page.locator(".tabs a").all()):
        assert right["top"] > left["top"] or right["left"] - left["right"] >= 15
        assert right["right"] <= PHONE["width"]

    page.get_by_role("link", name="latest/").click()
    assert download(page, f"{MARKUP}.html") == f"{MARKUP}\n".encode()
    for path in ("outside", ".."):
        page.goto(f"{address_of(daemon)}/jobs/{job}/files?path={path}")
        expect(region(page, "Files")).to_contain_text("outside the replica's directory")


@pytest.mark.full
def test_a_task_on_another_node_is_downloaded_through_the_relay(page, cluster):
    leader, node = cluster(2).all
    script = "head -c 40000000 /dev/urandom > model; touch empty gone; sha256sum model; [ $GPULAYER_INDEX != 1 ]"
    job = finished(leader, script, node="n2", completions=3)
    with relay(leader) as opened:
        page.goto(opened["link"])
        page.get_by_text("Live", exact=True).wait_for()
        page.goto(f"{opened['url']}/jobs/{job}")
        expect(region(page, "Files")).to_contain_text("train.1 on n2")
        page.get_by_label("Task", exact=True).fill("2")
        expect(region(page, "Files")).to_contain_text("train.2 on n2")
        expect(region(page, "End of the output")).to_contain_text(hashlib.sha256(download(page, "model")).hexdigest())
        assert download(page, "empty") == b""
        (node.data_dir / f"sandboxes/{job}.2.1/work/gone").unlink()
        page.get_by_role("button", name="Download gone").click()
        expect(region(page, "Files")).to_contain_text("Cannot save gone")


@pytest.mark.full
def test_a_large_file_goes_straight_to_the_chosen_place_and_a_broken_copy_saves_nothing(page, make_daemon):
    daemon = make_daemon().start()
    job = finished(daemon, "truncate -s 257M large; truncate -s 20G endless")
    # No test can operate the system's dialog. The browser's private file system has the same handles.
    page.add_init_script("""window.showSaveFilePicker = async ({ suggestedName }) =>
        (self.chosen = await (await navigator.storage.getDirectory()).getFileHandle(suggestedName, {create: true}))""")
    saved_bytes = "async () => (await chosen.getFile()).size"
    sign_in(page, daemon, "submit", f"/jobs/{job}/files")
    page.get_by_role("button", name="Download large").click()
    page.get_by_role("button", name="Stop").wait_for()
    page.get_by_role("button", name="Download large").wait_for()
    assert page.evaluate(saved_bytes) == 257 * 2**20

    with page.expect_response(re.compile("/download$")):
        page.get_by_role("button", name="Download endless").click()
    daemon.kill9()
    expect(region(page, "Files")).to_contain_text("Cannot save endless")
    assert page.evaluate(saved_bytes) == 0


@pytest.mark.full
def test_a_workdir_is_named_with_its_node_and_its_listing_is_bounded(page, make_daemon, tmp_path):
    daemon = make_daemon().start()
    (project := tmp_path / "project").mkdir()
    script = f"seq {ENTRIES_MAX} | xargs touch; echo kept > 0; touch \"$(printf '0\\377')\"; mkfifo 00; ln -s 01 01"
    job = finished(daemon, script, workdir=str(project))
    sign_in(page, daemon, "submit", f"/jobs/{job}")
    expect(page.locator(".long")).to_contain_text(f"{project} on n1")
    expect(region(page, "Files")).to_contain_text("Only 1,000 entries")
    expect(page.get_by_role("button", name=re.compile("Download 0[01]"))).to_have_count(0)
    assert download(page, "0") == b"kept\n"


@pytest.mark.full
@pytest.mark.parametrize("role", ["read", "user"])
def test_a_role_that_cannot_copy_is_told_so(page, make_daemon, role):
    daemon = make_daemon().start()
    sign_in(page, daemon, role, f"/jobs/{finished(daemon, 'touch model')}/files", user="bob")
    expect(region(page, "Files")).to_contain_text("need the role submit")


@pytest.mark.full
def test_a_job_from_run_shows_its_directory_and_is_rerun_from_a_shell(page, make_daemon):
    daemon = make_daemon().start()
    assert daemon.cli("run", "--name", "train", *sh("echo trained | tee model")).returncode == 0
    sign_in(page, daemon, "admin", "/jobs/train")
    expect(page.locator(".long")).to_contain_text(f"{daemon.home} on n1")
    expect(page.locator(".long")).to_contain_text("gpulayer job rerun")
    expect(page.get_by_role("button", name="Rerun")).to_have_count(0)
    expect(region(page, "End of the output")).to_contain_text("trained")
    assert download(page, "model") == b"trained\n"


@pytest.mark.full
def test_a_service_shows_where_its_earlier_files_are(page, make_daemon):
    daemon = make_daemon().start()
    job = daemon.submit(sh("echo 1 > notes; echo saved; sleep 600"), name="notebook", port=False)
    wait_for(lambda: daemon.output(job))
    assert daemon.cli("job", "update", "notebook", "--env", "N=1", "--min-healthy", "0s").returncode == 0
    sign_in(page, daemon, "admin", f"/jobs/{job}")
    expect(page.locator("main")).to_contain_text("Put them back: gpulayer job files notebook.0 --restore 1")
    expect(page.locator("main")).to_contain_text(f"Copy them: gpulayer job cp --attempt 1 {job}.0:.")
