"""axe-core finds nothing serious in any view, and no view is wider than a phone."""

import pytest

from tests.ui.axe import serious_findings
from tests.ui.example_cluster import example_cluster
from tests.ui.screenshots import each_view

# The gate checks the home pages, in test_home.py.
pytestmark = [pytest.mark.full, pytest.mark.root]


def test_every_view_for_each_role_in_both_themes_and_at_both_widths(browser):
    found = {}
    with example_cluster() as lab:
        for name, page in each_view(lab, browser):
            found[name] = serious_findings(page)
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                found[name].append("the page is wider than the window")
    assert len(found) > 100
    assert {name: findings for name, findings in found.items() if findings} == {}
