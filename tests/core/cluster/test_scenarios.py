"""Each command in scenarios/ has the effect that stands below it. scenario.py describes the format."""

import pytest

from tests.core.cluster.scenario import PATHS, Player


@pytest.mark.parametrize("path", PATHS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_each_command_has_its_recorded_effect(path, pytestconfig):
    played = Player(path).text
    if pytestconfig.getoption("--snapshot-update"):
        path.write_text(played)
    assert played == path.read_text()
