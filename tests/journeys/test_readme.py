"""Follow the README's examples on two hosts, and compare their output with the page."""

import re

import pytest

from tests.hosts import network
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon
from tests.journeys.needs import download_model
from tests.journeys.walk import ROOT, Walk, blocks_of, environment_of, script_of
from tests.own_ports import free_port

README = ROOT / "README.md"
TRAIN = "import time; time.sleep(600)\n"


def is_about_models(block):
    return "gpulayer serve" in block.code


def test_the_readme_stays_short():
    assert len(README.read_text().splitlines()) < 150


@pytest.mark.full
@pytest.mark.production_timing
def test_the_examples_on_two_hosts_print_what_the_readme_shows(tmp_path):
    if reason := network.missing():
        pytest.skip(reason)
    demo, tests, *examples = blocks_of(README)
    assert (demo.code.endswith("gpulayer demo\n"), tests.code) == (True, ".ci/run\n")
    blocks = [block for block in examples if not is_about_models(block)]
    daemons = {}
    for name, config in (("gpu1", TWO_GPUS), ("gpu2", "")):
        (tmp_path / name).mkdir()
        daemons[name] = Daemon(tmp_path / name, config=config)
    with network.Lan(2) as lan, Walk(tmp_path, *daemons.values()) as walk:
        hosts = dict(zip(daemons, lan.hosts, strict=True))
        walk.home.mkdir()  # the hosts share this directory, so the token needs no copy
        (walk.home / "train.py").write_text(TRAIN)
        for number, block in enumerate(blocks):
            if "plug" in block.before:
                hosts["gpu2"].power_off()
            (name,) = re.findall(r"`(gpu\d)`", block.before)
            script = script_of([block], number).replace("10.0.0.5", hosts["gpu1"].address)
            walk.run(script, environment_of(daemons[name], tmp_path / name / "home", name), inside=hosts[name].inside)
        walk.check(blocks)


@pytest.mark.full
def test_the_readmes_model_answers_an_openai_client(tmp_path):
    pytest.importorskip("openai")
    download_model(tmp_path / "tried")  # skips the test without a hub
    # The two hosts' network reaches no hub.
    blocks = [block for block in blocks_of(README) if is_about_models(block)]
    port = str(free_port())
    daemon = Daemon(tmp_path, name="gpu1", env={"GPULAYER_GATEWAY_PORT": port})
    try:
        with Walk(tmp_path) as walk:
            walk.run(script_of(blocks).replace("7452", port), environment_of(daemon.start(), walk.home))
            walk.check(blocks)
    finally:
        daemon.end()
