"""Count how gpulayer's processes were started, so that a run shows when the forks have stopped working.

A real start passes the same tests as a fork, but a daemon's then costs about a second more. Each pytest process and its
forks append a line to one journal for every start through subprocess.Popen. A shell script's commands are not seen.
"""

import os
from collections import Counter
from contextlib import suppress

FORKED = "forked"
# The causes of a real start. Each completes a phrase such as "12 ...".
MARKED = "marked real_start"
ACCOUNT_HELPER = "helpers in root tests"
OTHER_PROGRAM = "through another program"
OTHER_OPTIONS = "with unsupported options"
OTHER_DIRECTORY = "in an unusable directory"
OTHER_VARIABLES = "with other interpreter variables"
OTHER_PROCESS_STATE = "with other signals or ids"
NO_SERVER = "without a fork server"

# A few files test other accounts or releases, whose starts are all real. That is no reason for a warning.
REAL_STARTS_TOLERATED = 20
REAL_FRACTION_MAX = 0.25
FILES_SHOWN = 3


def record(journal, how):
    file = os.environ.get("PYTEST_CURRENT_TEST", "").partition("::")[0] or "an unknown file"
    with suppress(OSError), open(journal, "a") as opened:  # a test may have taken a daemon's descriptors or rights
        opened.write(f"{how}\t{file}\n")


def read(journal):
    """Return how each process was started, and the test file that started it."""
    lines = journal.read_text().splitlines() if journal.exists() else []
    return [line.partition("\t")[::2] for line in lines]


def summary(starts):
    causes = Counter(how for how, _ in starts if how != FORKED)
    line = f"Starts of gpulayer: {len(starts) - causes.total()} forked, {causes.total()} real"
    return f"{line} ({_listed(causes.most_common(), '{1} {0}')})." if causes else f"{line}."


def warning(starts):
    """Return a warning if many starts were real although their tests did not ask for that."""
    files = Counter(file for how, file in starts if how not in (FORKED, MARKED, ACCOUNT_HELPER))
    if files.total() <= max(REAL_STARTS_TOLERATED, REAL_FRACTION_MAX * len(starts)):
        return None
    return (
        f"{files.total()} of {len(starts)} starts could not be forked, which slows the tests down (tests/forking). "
        f"Most were in: {_listed(files.most_common(FILES_SHOWN), '{0} ({1})')}."
    )


def _listed(counts, template):
    return ", ".join(template.format(name, count) for name, count in counts)
