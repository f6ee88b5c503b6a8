"""Follow the start and the guides, command by command. Their `console` blocks are only parsed."""

import re
import shlex
import subprocess

import pytest

from gpulayer.cli.app import make_app
from gpulayer.cli.argv import with_command_marked, with_wait_limit
from tests.fakes.nvml import FakeNvml
from tests.hosts import network
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import SECONDS_MAX, Daemon
from tests.journeys.needs import download_model
from tests.journeys.walk import DOCS, FREE_PORTS, Walk, blocks_of, environment_of, script_of
from tests.own_ports import free_port

PAGES = [DOCS / "index.md", *sorted(DOCS.glob("start/*.md")), *sorted(DOCS.glob("guides/*.md"))]


def test_the_start_on_one_host_can_be_followed(tmp_path):
    daemon, blocks = Daemon(tmp_path), blocks_of(DOCS / "start/one-host.md")
    with Walk(tmp_path, daemon) as walk:
        daemon.place(walk.home / ".local/state/gpulayer")
        walk.run(script_of(blocks), environment_of(daemon, walk.home) | FREE_PORTS)
        walk.check(blocks)
        daemon.wait_nothing_left()


@pytest.mark.full
def test_the_start_on_three_hosts_can_be_followed(tmp_path):
    if reason := network.missing():
        pytest.skip(reason)
    page, daemons = DOCS / "start/more-hosts.md", {}
    for name in ("gpu1", "gpu2", "gpu3"):
        (tmp_path / name).mkdir()
        daemons[name] = Daemon(tmp_path / name)
    with network.Lan(3) as lan, Walk(tmp_path, *daemons.values()) as walk:
        hosts, blocks = dict(zip(daemons, lan.hosts, strict=True)), blocks_of(page)
        walk.home.mkdir()  # the hosts share this directory, so the token needs no copy
        for number, block in enumerate(blocks):
            script = script_of([block], number).replace("10.0.0.5", hosts["gpu1"].address)
            for name in re.findall(r"`(gpu\d)`", block.before):
                environment = environment_of(daemons[name], tmp_path / name / "home", name)
                walk.run(script, environment, inside=hosts[name].inside)
        walk.check(blocks)


@pytest.mark.root
def test_the_reader_sees_why_the_first_host_does_not_start(tmp_path):
    if reason := network.missing():
        pytest.skip(reason)
    script = re.search(r"```sh\n(.*?)```", (DOCS / "start/more-hosts.md").read_text(), re.DOTALL)[1]
    (home := tmp_path / "home").mkdir()
    without_routes = ["unshare", "--net", "bash", "-c", script]
    env = environment_of(Daemon(tmp_path), home)
    done = subprocess.run(without_routes, env=env, cwd=home, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert "--advertise" in done.stdout


@pytest.fixture
def daemon(tmp_path):
    made = Daemon(tmp_path, config=TWO_GPUS, name="myhost")
    try:
        yield made.start()
    finally:
        made.end()


def follow(guide, daemon, tmp_path, adapted=lambda script: script):
    blocks = blocks_of(DOCS / f"guides/{guide}.md")
    with Walk(tmp_path) as walk:
        walk.run(adapted(script_of(blocks)), environment_of(daemon, walk.home))
        walk.check(blocks)
    return walk


@pytest.mark.full
@pytest.mark.parametrize("guide", ["sweep", "slurm", "shell"])
def test_the_guide_can_be_followed(guide, daemon, tmp_path):
    follow(guide, daemon, tmp_path)


@pytest.mark.full
def test_the_answers_of_the_faq_can_be_followed(tmp_path):
    driver = FakeNvml(tmp_path, gpus=2)
    daemon = Daemon(tmp_path, name="myhost", env=driver.env())
    try:
        assert "0 of 2 GPUs free on myhost" in follow("faq", daemon.start(), tmp_path).output
    finally:
        daemon.end()
        driver.remove_locks()


@pytest.mark.full
def test_a_training_resumes_as_the_guide_says(daemon, tmp_path):
    walk = follow("train-and-resume", daemon, tmp_path)
    assert 0 < int(re.search(r"^starting at step (\d+)", walk.output, re.M)[1]) < 100
    assert (walk.home / "train-results/step").read_text() == "100"


@pytest.mark.full
def test_a_model_is_served_as_the_guide_says(tmp_path):
    download_model(tmp_path / "tried")  # skips the test without a hub
    port = str(free_port())
    daemon = Daemon(tmp_path, name="myhost", env={"GPULAYER_GATEWAY_PORT": port})

    def adapted(script):
        # A script is faster than a reader, and may use a key before the gateway has it.
        return script.replace("7452", port).replace("curl ", "curl --fail --retry 5 --retry-all-errors ")

    try:
        assert '"chat.completion"' in follow("serve-a-model", daemon.start(), tmp_path, adapted).output
    finally:
        daemon.end()


def test_every_command_that_is_only_shown_is_valid():
    app = make_app()
    text = "".join(page.read_text() for page in PAGES).replace("\\\n", "")
    lines = re.findall(r"^\$ gpulayer (.*?)(?: 2?> .*)?$", text, re.MULTILINE)
    assert lines
    for line in lines:
        app.parse_args(with_wait_limit(with_command_marked(shlex.split(line))), exit_on_error=False, print_error=False)


def test_the_blocks_can_be_pasted():
    """A pasted comment or prompt would be executed, and a browser cuts or wraps a long line."""
    lines = [line for page in PAGES for each in blocks_of(page) for line in each.code.splitlines()]
    assert not [line for line in lines if line.startswith(("$ ", "> ", "# ", ">>> ")) or len(line) > 120]
