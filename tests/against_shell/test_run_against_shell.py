"""`gpulayer run` gives the exit code, the output and the files that the shell gives, apart from one short list."""

import re
from pathlib import Path

import pytest

from tests.against_shell.comparison import compare
from tests.against_shell.differences import DIFFERENCES
from tests.suite import SEED, sized

MANUAL = Path(__file__).parents[2] / "docs/reference/run.md"
SCRIPTS_IN_FULL = 150


@pytest.mark.randomized
def test_generated_scripts_do_under_run_what_they_do_in_the_shell(tmp_path):
    first = (SEED - 1) * SCRIPTS_IN_FULL + 1
    reports = list(compare(tmp_path, range(first, first + sized(gate=4, full=SCRIPTS_IN_FULL))))
    assert not reports, "\n\n".join(reports)


def test_the_manual_lists_exactly_the_intended_differences():
    section = MANUAL.read_text().partition("\n## Differences from the shell\n")[2].partition("\n#")[0]
    section = re.sub(r"\[(\w+)]\(\w[^)]*\)", r"\1", section)  # a link to another page
    listed = [" ".join(item.split()) for item in section.split("\n- ")[1:]]
    assert listed == [difference.text for difference in DIFFERENCES]
