"""A container with `--uses` reaches its model on the host's loopback."""

import pytest

from tests.integration.team import ENGINE, ENV

pytestmark = pytest.mark.full


def test_a_container_calls_its_model(node, image):
    model = node.submit(ENGINE, name="judge", model=["org/judge"], env=ENV)
    line = 'wget -qO- --header "Api-Key: $OPENAI_API_KEY" --post-data "$0" "$OPENAI_BASE_URL/chat/completions"'
    done = node.cli("submit", "--image", image, "--uses", "judge", "--", "sh", "-c", line, '{"model": "judge"}')
    node.cancel(model)
    assert "org/judge" in done.stdout, done.stderr
