"""`policy set --limit-memory` with real daemons. The tests that need root use this host's real cgroups."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from gpulayer.runtime.process.limit_groups import detect
from gpulayer.shim.limits import MemoryWatch, _memory_group_of
from tests.fakes.hub import FakeHub, chat_model
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon, get, wait_for
from tests.serving.serve_command import chatty_engine

# One GPU's part is 90 MiB.
SMALL_HOST = (
    '[resources]\nmemory = "400MiB"\n[[accelerators]]\nkind = "cuda"\nmodel = "T"\nmemory = "24GiB"\ncount = 4\n'
)
HOG = [sys.executable, "-c", "data = b'x' * 130 * 2**20"]
# It stops by itself, so that a broken limit cannot take this host's memory.
LEAK = [sys.executable, "-c", "kept = [b'x' * 2**20 for _ in range(1000)]"]
needs_cgroups = pytest.mark.skipif("memory" not in detect("probe").usable, reason="needs a writable memory controller")


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        hub.add("org/tiny", chat_model())
        yield hub


@pytest.fixture(scope="module")
def node(hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("memory")
    daemon = Daemon(home, config=SMALL_HOST, env=hub.env(home / "hf"))
    try:
        daemon.start().client().set_policy(limit_memory=True)
        yield daemon
    finally:
        daemon.end()


def names_the_way_out(text):
    return "90MiB" in text and "/dev/shm" in text and "--memory " in text


def test_a_node_that_cannot_enforce_the_policy_is_named_and_still_runs_jobs(tmp_path):
    node = Daemon(tmp_path, config=SMALL_HOST + '[supervision]\ncgroups = "off"\n')
    named = "n1 cannot limit memory: cgroups are disabled in the configuration"
    try:
        node.start()
        assert "limit-memory" not in node.cli("policy", "show").stdout
        shown = node.cli("policy", "set", "--limit-memory").stdout
        assert "limit-memory: on" in shown
        assert named in shown
        assert node.wait_ended(node.batch(HOG))["state"] == "succeeded"

        (file := tmp_path / "cluster.toml").write_text(node.cli("export").stdout)
        assert "limit-memory = true" in file.read_text()
        assert node.client().set_policy(limit_memory=False)["limit_memory"] is False
        assert named in node.cli("apply", str(file), "--yes").stderr
        file.write_text('set = "default"\n[policy]\nmax-gpus = 2\n')
        assert node.cli("apply", str(file), "--yes").returncode == 0
        assert node.client().policy()["limit_memory"] is True
    finally:
        node.end()


@pytest.mark.root
@needs_cgroups
def test_only_the_leaking_job_dies_beside_a_model(node):
    served = node.cli("serve", "org/tiny", "--name", "chat", *chatty_engine(node.home))
    assert served.returncode == 0, served.stderr
    before = node.replica("chat")

    leaked = node.cli("run", "--name", "leak", "--gpus", "1", "--", *LEAK)
    assert (leaked.returncode, node.job("leak")["reason"]["code"]) == (137, "out_of_memory")
    assert names_the_way_out(leaked.stderr)

    after = node.replica("chat")
    assert (after["pid"], after["state"]) == (before["pid"], "ready")
    assert get(node.wait_ready("chat")[0], "/v1/models")
    assert node.cli("job", "exec", "chat", "--", *HOG).returncode == 0  # the model has no limit
    node.cancel("chat")


@pytest.mark.root
@needs_cgroups
def test_a_job_that_outlives_its_killed_child_is_told(node):
    batch = node.batch(["sh", "-c", '"$@"; true', "sh", *HOG])
    service = node.submit(["sh", "-c", '"$@"; exec sleep 600', "sh", *HOG], port=False)

    status = node.wait_ended(batch)
    (warning,) = status["warnings"]
    assert (status["state"], warning["code"]) == ("succeeded", "process_killed")
    assert names_the_way_out(warning["text"])

    replica = node.wait_replica(service, lambda each: each["warning"])
    assert (replica["run"], replica["warning"]["code"]) == (1, "out_of_memory")
    wait_for(lambda: any(names_the_way_out(line["text"]) for line in node.log_lines(service)))
    node.cancel(service)


@pytest.mark.root
@needs_cgroups
def test_a_job_that_is_killed_below_its_limit_is_told_that_the_host_was_short(node, tmp_path):
    """The group above the daemon's jobs stands for the host."""
    go = tmp_path / "go"
    job = node.batch(["sh", "-c", f'until test -e {go}; do sleep 0.05; done; exec "$@"', "sh", *HOG], memory_mib=300)
    pid = node.wait_replica(job, lambda each: each["pid"])["pid"]
    host = Path(_memory_group_of(pid)).parent
    limit = host / ("memory.max" if (host / "memory.max").exists() else "memory.limit_in_bytes")
    limit.write_text(str(60 * 2**20))
    go.touch()
    reason = node.wait_ended(job)["reason"]
    wait_for(lambda: not host.exists())  # it goes with its last job, and takes the limit along
    assert reason["code"] == "out_of_memory"
    assert "the host was short of memory" in reason["hint"]
    assert "raise" not in reason["hint"]


@pytest.mark.parametrize(("own_ooms", "is_host_short"), [(0, True), (1, False)])
def test_cgroups_v2_tell_whose_limit_it_was_even_if_cached_files_have_filled_the_group(
    tmp_path, own_ooms, is_host_short
):
    (tmp_path / "memory.events").write_text(f"low 0\nhigh 0\nmax 912\noom {own_ooms}\noom_kill 1\noom_group_kill 0\n")
    watch = MemoryWatch([str(tmp_path)])
    assert (watch.oom_peak_bytes(), watch.is_host_short) == (0, is_host_short)


@pytest.mark.root
@needs_cgroups
def test_a_limit_above_the_hosts_memory_is_told_why_it_waits(node):
    asked = node.cli("submit", "--dry-run", "--gpus", "1", "--memory-limit", "1TiB", "--", "true")
    assert "reserves the job's memory limit" in asked.stdout + asked.stderr


@pytest.mark.full
@pytest.mark.root
@needs_cgroups
@pytest.mark.parametrize("options", [{"gpus": 2}, {"memory_mib": 200}, {"memory_limit_mib": 200}])
def test_more_gpus_a_reservation_or_an_explicit_limit_raise_the_limit(node, options):
    assert node.wait_ended(node.batch(HOG, **options))["state"] == "succeeded"


@pytest.mark.full
@pytest.mark.root
@needs_cgroups
def test_an_older_service_stays_unlimited_and_an_update_raises_the_limit_of_a_newer_one(node):
    def has_room(job):
        node.wait_job(job, lambda status: status["state"] == "running")
        return node.cli("job", "exec", job, "--", *HOG).returncode == 0

    node.client().set_policy(limit_memory=False)
    older = node.submit(["sleep", "600"], port=False)
    node.client().set_policy(limit_memory=True)
    newer = node.submit(["sleep", "600"], port=False)
    assert node.cli("job", "update", older, "--min-healthy", "0s", "--env", "A=1").returncode == 0
    node.wait_replica(older, lambda each: each["attempt"] == 2 and each["pid"])
    assert has_room(older)

    node.wait_replica(newer, lambda each: each["pid"])
    node.restart9()
    assert not has_room(newer)
    node.wait_replica(newer, lambda each: each["warning"])  # the new daemon watches the adopted run
    assert node.cli("job", "update", newer, "--min-healthy", "0s", "--memory", "200MiB").returncode == 0
    node.wait_replica(newer, lambda each: each["attempt"] == 2 and each["pid"])
    assert has_room(newer)
    for job in (older, newer):
        node.cancel(job)


@pytest.mark.full
@pytest.mark.root
@needs_cgroups
def test_a_job_on_unified_memory_is_not_limited(tmp_path):
    nvml = FakeNvml(tmp_path, gpus=1)
    nvml.on("nvmlDeviceGetMemoryInfo", "error", 3)  # not supported, as on DGX Spark
    node = Daemon(tmp_path / "node", env=nvml.env())
    try:
        node.start().client().set_policy(limit_memory=True)
        assert node.wait_ended(node.batch(HOG, gpus=1, memory_mib=64))["state"] == "succeeded"
    finally:
        node.end()
