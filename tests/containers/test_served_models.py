"""`gpulayer serve` with an engine whose image cannot be pulled."""

from contextlib import closing

import pytest

from tests.fakes.hub import FakeHub, chat_model
from tests.own_ports import free_port

pytestmark = pytest.mark.full


def test_an_image_that_cannot_be_pulled_ends_the_command(site, tmp_path):
    (engine := tmp_path / "engine.toml").write_text('command = "exec engine {weights}"\n')
    with closing(FakeHub()) as hub:
        hub.add("org/tiny", chat_model())
        node = site.node(env=hub.env(tmp_path / "hf"))
        image = f"127.0.0.1:{free_port()}/absent:1"
        done = node.cli("serve", "org/tiny", "--engine", str(engine), "--image", image)
    assert (done.returncode, f"cannot pull {image}" in done.stderr) == (1, True), done.stderr
    assert node.job("tiny")["state"] == "parked"
