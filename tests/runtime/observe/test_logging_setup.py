"""Users' text cannot control the terminal through the daemon's log."""

import subprocess
import sys

import pytest

HOSTILE = "é\x1b[2J\a\r\x7f\x9b\u202e\u2028\udcff"
PROGRAM = f"""
import sys, structlog
from gpulayer.runtime.observe.logging_setup import configure_logs
configure_logs(sys.argv[1])
text = {HOSTILE!a}
structlog.get_logger().bind(bound=text).error(text, workdir=text, nested=[{{text: text}}], exc_info=OSError(text))
"""


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_control_characters_are_escaped_in_every_field(log_format: str) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, log_format], capture_output=True, check=True, timeout=60)
    line = done.stderr.decode().removesuffix("\n")
    assert line.isprintable()
    assert line.count("u202e") == 6


def test_a_flood_of_failures_to_accept_is_one_line() -> None:
    flood = "import logging\nfor _ in range(9): logging.getLogger('trio.serve_listeners').error('EMFILE')"
    done = subprocess.run([sys.executable, "-c", PROGRAM + flood, "text"], capture_output=True, check=True, timeout=60)
    assert (done.stderr.count(b"EMFILE"), done.stderr.count(b"connections.wait")) == (1, 1)
