"""Check a page's accessibility with axe-core, which .ci/run installs from npm."""

import pytest

from tests.cache import CACHE

SCRIPT = CACHE / "axe-core/node_modules/axe-core/axe.min.js"


def serious_findings(page):
    """Return a line for each element with a serious or critical finding."""
    if not SCRIPT.exists():
        pytest.skip("npm's axe-core is not installed; .ci/run installs it")
    # The page's policy forbids a script element, but not the debugger's evaluation.
    if page.evaluate("typeof axe") == "undefined":
        page.evaluate(SCRIPT.read_text())
    violations = page.evaluate("axe.run({resultTypes: ['violations'], preload: false}).then((all) => all.violations)")
    return [
        f"{violation['id']}: {element['html'][:200]}: {element['failureSummary']}"
        for violation in violations
        if violation["impact"] in ("serious", "critical")
        for element in violation["nodes"]
    ]
