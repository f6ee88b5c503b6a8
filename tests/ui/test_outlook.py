"""The page shows reserved GPUs, and when a waiting job starts."""

import pytest
from playwright.sync_api import expect

from tests.integration.conftest import TWO_GPUS
from tests.integration.local_cluster import SLEEP
from tests.own_ports import free_port
from tests.ui.browser import PHONE, sign_in


@pytest.mark.full
def test_a_reserved_gpu_leads_to_its_job_and_to_the_job_in_the_way(page, make_daemon):
    daemon = make_daemon(config=TWO_GPUS, api_port=free_port()).start()
    daemon.wait_replica(daemon.batch(SLEEP, name="train", gpus=1, timeout_seconds=5430), lambda each: each["pid"])
    sign_in(page, daemon, "submit")
    expect(page.locator(".map .gpu.free")).to_have_count(1)
    daemon.batch(["true"], name="big", gpus=2)
    expect(page.locator(".totals")).to_contain_text("0 free, 1 reserved")
    expect(page.locator("td[data-label=Starts]")).to_contain_text("within 1h")
    page.locator(".map .gpu.reserved", has_text="for big").click()

    queue = page.get_by_role("region", name="In the queue")
    expect(queue.locator(".facts")).to_contain_text("Expected startwithin 1h")
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    queue.get_by_text("Jobs that are in its way").click()
    queue.get_by_role("link", name="train.0").click()
    expect(page.locator(".facts div", has_text="Next on its GPUs").first).to_contain_text("big")
    page.get_by_role("link", name="n1", exact=True).first.click()
    expect(page.locator("td[data-label='Reserved for']", has_text="big")).to_have_count(2)

    page.get_by_role("link", name="New job", exact=True).click()
    page.get_by_label("Command", exact=True).fill("true")
    page.get_by_label("GPUs", exact=True).fill("2")
    expect(page.get_by_role("region", name="Preview")).to_contain_text("Place in the queue2 of 2")
