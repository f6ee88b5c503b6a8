"""Sum up the skipped tests by cause. pytest lists the failures after this, and `-rs` each skipped test."""

from collections import Counter


def pytest_terminal_summary(terminalreporter):
    causes = Counter()
    for report in terminalreporter.stats.get("skipped", ()):
        _path, _line, reason = report.longrepr
        causes[reason.removeprefix("Skipped: ")] += 1
    for cause, count in causes.most_common():
        terminalreporter.write_line(f"{count} skipped: {cause}")
