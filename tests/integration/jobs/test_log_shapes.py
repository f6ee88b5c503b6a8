"""Output of the worst shapes costs a daemon little, and its end is still shown."""

from pathlib import Path

import pytest

from tests.integration.daemon import Daemon
from tests.integration.programs import python

_SHAPES = {
    "one line of JSON": 'print(json.dumps([dict(level="INFO", step=i) for i in range(20000)], separators=(",", ":")))',
    "a progress bar": 'for i in range(120_000): os.write(1, b"\\r%6d/120000 |%s|" % (i, b"#" * 50))',
    "carriage returns": 'print("a\\r" * 4_000_000)',
    "backspaces": 'print("a\\b" * 4_000_000)',
    "colours": 'print("\\r" + "\\x1b[1ma" * 1_500_000)',
    "open escapes": 'print("\\x1b]" * 2_000_000 + "\\x1b[" + "1;" * 2_000_000)',
    "two streams without newlines": 'for i in range(100_000): os.write(1 + i % 2, b"." * 40)',
    "binary": "os.write(1, random.Random(0).randbytes(8_000_000))",
}
# A status and a tail together take 0.04 to 0.7 s. Drawing or searching the whole of a line takes from 5 s to minutes.
_CPU_SECONDS_MAX = 3


def _cpu_seconds(daemon: Daemon) -> float:
    fields = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100


@pytest.mark.shared_daemon
@pytest.mark.parametrize(
    "shape", [pytest.param(each, marks=[pytest.mark.full] if at > 1 else []) for at, each in enumerate(_SHAPES)]
)
def test_the_status_and_the_tail_of_a_failed_job_are_cheap(daemon: Daemon, shape: str) -> None:
    ending = 'print("\\nValueError: the cause", *range(25), sep="\\n"); raise SystemExit(1)'
    job = daemon.submit(python(f"import json, os, random\n{_SHAPES[shape]}\n{ending}"), kind="batch")
    daemon.wait_ended(job)

    before = _cpu_seconds(daemon)
    assert "ValueError: the cause" in daemon.cli("job", "status", job).stdout
    assert "ValueError: the cause" in daemon.cli("job", "logs", job, "--tail", "30", "--json").stdout
    assert _cpu_seconds(daemon) - before < _CPU_SECONDS_MAX
