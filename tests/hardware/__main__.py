"""Try gpulayer on this host's GPUs, as its users would, and write a report.

    ./run                     # in a kit: the groups basics and models. In a clone, it is `.ci/run gpu`.
    ./run basics 'share*'     # a group, and the cases that match a pattern
    ./run suspension          # the measurements of tests/bench/bench_suspend.py, which run only if you name them

Each case starts a daemon of its own, which uses only free GPUs. No case changes a setting of a card.
"""

import argparse
import sys
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path

from tests.bench import bench_suspend
from tests.hardware import detection, models, sharing, trainings, wakes
from tests.hardware.host import survey
from tests.hardware.report import Report
from tests.hardware.runner import run_cases

GROUPS = {
    "basics": [*detection.CASES, *trainings.CASES, *sharing.CASES, wakes.fork_after_pytorch],
    "models": [*models.CASES, wakes.fork_after_vllm],
    "suspension": bench_suspend.CASES,
}
DEFAULT_GROUPS = ["basics", "models"]


def cases_named(pattern):
    return GROUPS.get(pattern) or [
        case for group in GROUPS.values() for case in group if fnmatchcase(case.name, pattern)
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", metavar="CASE", help=f"a case, a pattern, or one of {', '.join(GROUPS)}")
    parser.add_argument("--list", action="store_true", help="describe the cases, and run none")
    parser.add_argument("--report", type=Path, default=Path("gpu-report"), help="the directory for the report and logs")
    parser.add_argument("--python", help="a Python with PyTorch; by default that of vllm on PATH, or else python3")
    parser.add_argument("--image", help="also test the GPUs in a container of this image")
    parser.add_argument("--time-factor", type=float, default=1, help="multiply every time limit, for a slow host")
    parser.add_argument("--kit", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()

    patterns = given.patterns or (list(GROUPS) if given.list else DEFAULT_GROUPS)
    if unknown := [each for each in patterns if not cases_named(each)]:
        parser.error(f"no case is named {', '.join(unknown)}; --list shows the names")
    cases = list(dict.fromkeys(case for each in patterns for case in cases_named(each)))
    if given.list:
        for case in cases:
            group = next(name for name, members in GROUPS.items() if case in members)
            print(f"{case.name} ({group}, at most {case.seconds} s)\n    {case.summary}")
        return 0

    with tempfile.TemporaryDirectory(prefix="gl") as work:  # short enough for a socket
        Path(work).chmod(0o755)  # one job runs under another account
        host = survey(Path(work), python=given.python, image=given.image, kit=given.kit)
        report = Report(given.report, host)
        outcomes = run_cases(cases, host, report, given.time_factor)
    print(f"{report.totals(outcomes)}; see {report.path}")
    return 1 if "failed" in outcomes or set(outcomes) == {"skipped"} else 0


if __name__ == "__main__":
    sys.exit(main())
