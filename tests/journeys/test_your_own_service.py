"""Follow docs/guides/your-own-service.md. The tests' own virtual environment replaces the one that it creates."""

import re
import sys

import pytest

from tests.integration.daemon import Daemon
from tests.journeys.needs import download_model
from tests.journeys.walk import DOCS, ROOT, Walk, blocks_of, environment_of, script_of

pytestmark = pytest.mark.full

BLOCKS = blocks_of(DOCS / "guides/your-own-service.md")
# Shell functions that replace the installation commands.
STAND_INS = """
python3() { test "$*" = "-m venv .venv" && ln -s "$TEST_ENVIRONMENT" .venv; }
pip() { test "$*" = "install $ROOT[examples]"; }
"""


@pytest.fixture(scope="module")
def walk(tmp_path_factory):
    download_model(tmp_path_factory.mktemp("tried"))
    if sys.prefix == sys.base_prefix:
        pytest.skip("the tests do not run in a virtual environment")
    place = tmp_path_factory.mktemp("walk")
    daemon = Daemon(place)
    with Walk(place, daemon) as made:
        own = {
            "ROOT": str(ROOT),
            "TEST_ENVIRONMENT": sys.prefix,
            "GPULAYER_API_PORT": "0",
            "GPULAYER_GATEWAY_PORT": "0",
        }
        made.run(STAND_INS + script_of(BLOCKS), environment_of(daemon, made.home) | own, cwd=ROOT)
        yield made
        daemon.wait_nothing_left()


def test_what_the_page_shows_is_what_comes(walk):
    walk.check(BLOCKS)


def test_no_request_is_lost_while_a_replica_is_killed(walk):
    reports = re.findall(r"answered (\d+) \(replica 0: (\d+), replica 1: (\d+)\), .* lost (\d+)", walk.output)
    answered, by_first, by_second, lost = (int(number) for number in reports[-1])
    assert lost == 0
    assert answered == by_first + by_second > 0
    assert re.search(r"^task=0 state=ready .* restarts=1 .*\n  last exit: run 1: ended by signal 9", walk.output, re.M)


def test_the_model_finds_the_answer_that_shares_no_word_with_the_question(walk):
    similarity = re.search(r"\{'Refunds[^']*': ([\d.]+), '[^']*': ([-\d.]+)\}", walk.output)
    assert similarity, walk.output
    assert float(similarity[1]) > 0.3 > float(similarity[2])


def test_nothing_is_left_in_the_newcomers_home(walk):
    """Except for the interpreter's history and the cache of `hf`."""
    assert {path.name for path in walk.home.iterdir()} <= {".python_history", ".cache"}
