"""A browser for each test file, and a page with a new profile for each test."""

import pytest

from tests.integration.conftest import make_daemon  # noqa: F401
from tests.ui.browser import CHROMIUM, chromium, watched_page


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    with chromium() as started:
        yield started


@pytest.fixture
def page(browser):
    with watched_page(browser) as opened:
        yield opened
