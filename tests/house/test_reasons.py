"""Each reason is declared once, and the rest of the source names it by that declaration."""

import ast
import re
from pathlib import Path
from typing import get_args

from gpulayer.core.views.hints import with_hint
from gpulayer.model.jobs.warnings import WarningCode
from gpulayer.model.reasons import catalog
from gpulayer.model.reasons.catalog import KINDS
from gpulayer.model.reasons.job_warnings import WARNING_KINDS
from gpulayer.model.reasons.reason import Reason
from gpulayer.wire.api.jobs import reason_to_json

PACKAGE = Path(__file__).parents[2] / "gpulayer"
DECLARATIONS = PACKAGE / "model/reasons"
# The faults that only a node has. They travel as a `Reason`, but the manual lists them with the problems and errors.
OF_NODES = {"no_leader", "certificate_expired", "no_room", "not_a_member", "storage_failed", "internal", "not_mounted"}


def nodes_of(path):
    return ast.walk(ast.parse(path.read_text()))


def literal_code(node, called):
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") == called:
        return getattr(node.keywords[0].value, "value", None)
    return None


def test_the_catalog_has_each_declaration_once():
    written = [literal_code(node, "ReasonKind") for path in DECLARATIONS.glob("*.py") for node in nodes_of(path)]
    found = [kind.code for subject in catalog.SUBJECTS for kind in catalog.declared_in(subject)]
    assert sorted(code for code in written if isinstance(code, str)) == sorted(found) == sorted(KINDS)
    for subject in catalog.SUBJECTS:
        for kind in catalog.declared_in(subject):
            assert getattr(subject, kind.code.upper()) is kind


def test_no_rule_spells_a_code_itself():
    sources = [path for path in PACKAGE.rglob("*.py") if "Reason(" in path.read_text()]
    spelled = {literal_code(node, "Reason") for path in sources for node in nodes_of(path)}
    assert {code for code in spelled if code and isinstance(code, str)} == OF_NODES


def test_a_declaration_is_complete():
    for kind in KINDS.values():
        assert kind.states, kind.code
        assert set(kind.next_steps) <= set(kind.states), kind.code
        assert kind.meaning.endswith("."), kind.code
        assert len(kind.headline.split()) <= 8, kind.code
        assert kind.hint or not kind.needs_admin, kind.code


def test_the_code_of_a_newer_node_is_shown():
    assert reason_to_json(with_hint(Reason(code="gpu_too_hot", text="GPU 0 is at 95 °C"), "web")) == {
        "code": "gpu_too_hot",
        "headline": "Gpu too hot",
        "text": "GPU 0 is at 95 °C",
        "hint": "see `gpulayer job events web` and `gpulayer job logs web`",
    }


def warning_codes_in(node):
    """Return the codes that a call spells for a warning."""
    name = getattr(getattr(node, "func", None), "id", "")
    if name in ("JobWarning", "WarnJob"):
        values = [each.value for each in node.keywords if each.arg == "code"]
    elif name in ("Finding", "record_warning", "with_warning", "_with_warning"):
        values = node.args[:2]
    else:
        values = []
    return [each.value for each in values if isinstance(each, ast.Constant) and re.fullmatch(r"\w+_\w+", each.value)]


def test_each_warning_of_a_job_is_declared_once():
    declared = sorted(kind.code for kind in WARNING_KINDS)
    assert declared == sorted(get_args(WarningCode)), "declare it in model/reasons/job_warnings.py"
    # `doctor` has findings of its own.
    sources = [
        path for path in PACKAGE.rglob("*.py") if re.search("JobWarning|WarnJob|_warning|ended", path.read_text())
    ]
    spelled = {code for path in sources for node in nodes_of(path) for code in warning_codes_in(node)}
    assert spelled - {"conda_build"} == set(declared)
