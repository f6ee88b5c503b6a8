"""Bundles reach every node, survive the loss of one, and follow updates and rollbacks."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import trio

import gpulayer as gl
from gpulayer.model.trees.bundle import digest_of
from tests.files.bundles import tree
from tests.integration.daemon import SECONDS_MAX, Answered, get, wait_for
from tests.integration.local_cluster import Hosts

SERVE = ["sh", "-c", f'exec {sys.executable} -S -m http.server --bind "$HOST" "$PORT"']


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 3)
    try:
        hosts.start().wait_for_members(voters=3)
        yield hosts
    finally:
        hosts.end()


def copies(hosts, content):
    return {node: path for node in hosts.all if (path := node.data_dir / "chunks" / digest_of(content)).exists()}


def run_in(directory, node, *arguments):
    env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}
    command = [*node.command, *arguments]
    return subprocess.run(
        command, env=env, cwd=directory, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )


def test_an_update_rolls_out_new_files_on_every_node_and_a_rollback_restores_the_old(hosts, tmp_path):
    tree(tmp_path, {"version": "one", "weights": os.urandom(3 * 2**20)})
    client, seen = hosts[2].client(), []
    client.on_upload = seen.append
    job = client.submit(gl.service(SERVE, name="web", replicas=3, bundle=tmp_path))
    assert [get(each, "/version") for each in job.endpoints(wait=SECONDS_MAX)] == ["one"] * 3
    assert job.update(bundle=tmp_path)["changed"] == []
    assert (seen[-1].stage, seen[-1].files, seen[-1].done_bytes) == ("done", 2, 0)
    tree(tmp_path, {"version": "two"})
    for arguments, version in ((("update", "web", "--bundle", "."), "two"), (("rollback", "web"), "one")):
        done = run_in(tmp_path, hosts[3], "job", *arguments, "--min-healthy", "0s", "--max-unavailable", "3")
        assert done.returncode == 0, done.stderr
        assert [get(each, "/version") for each in job.endpoints(wait=SECONDS_MAX)] == [version] * 3
    job.cancel(wait=True)


@pytest.mark.full
def test_a_script_is_shipped_alone_with_a_note(hosts, tmp_path):
    tree(tmp_path, {"list.sh": "ls", "other": ""})
    done = run_in(tmp_path, hosts[1], "submit", "--", "sh", "list.sh")
    assert (done.returncode, done.stdout) == (0, "list.sh\n")
    assert "--bundle" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize("target", ["remote", "local"])
def test_the_bundle_of_a_job_file_is_relative_to_the_file(hosts, tmp_path, target):
    tree(tmp_path, {"jobs/job.toml": 'command = ["cat", "text"]\nbundle = "app"', "jobs/app/text": "shipped\n"})
    done = run_in(tmp_path, hosts[1], "submit", "--file", "jobs/job.toml", "--target", target)
    assert (done.returncode, done.stdout) == (0, "shipped\n"), done.stderr


@pytest.mark.full
def test_the_async_client_uploads_and_a_dry_run_does_not(hosts, tmp_path):
    request = gl.batch(["cat", "text"], bundle=tree(tmp_path, {"text": "async"}))

    async def submit():
        client = gl.aio.connect(data_dir=hosts[1].data_dir)
        assert (await client.dry_run(request))["fits"]
        assert not copies(hosts, b"async")
        return (await client.submit(request)).id

    job = trio.run(submit)
    assert len(copies(hosts, b"async")) >= 2
    hosts[1].wait_ended(job)
    assert hosts[1].output(job) == ["async"]


def test_a_bundle_that_was_not_uploaded_or_has_a_workdir_is_refused(hosts):
    with pytest.raises(Answered) as raised:
        hosts[1].batch(["true"], bundle="a" * 64)
    assert raised.value.code == "bundle_not_stored"
    with pytest.raises(gl.InvalidRequest) as invalid:
        gl.batch(["true"], bundle=".", workdir=".")
    assert invalid.value.field == "bundle"


@pytest.mark.full
def test_a_corrupt_chunk_is_fetched_from_another_node(hosts, tmp_path):
    job = hosts[1].client().submit(gl.batch(["true"], bundle=tree(tmp_path, {"text": "intact"})))
    job.wait(SECONDS_MAX)
    for path in list(copies(hosts, b"intact").values())[1:]:
        path.write_text("broken")
    again = hosts[1].batch(["cat", "text"], replicas=3, bundle=job.spec()["bundle"])
    assert hosts[1].wait_ended(again)["state"] == "succeeded"
    assert hosts[1].output(again) == ["intact"] * 3


def test_a_replica_that_waits_for_its_bundle_can_be_cancelled_or_repaired(hosts, tmp_path):
    client = hosts[1].client()
    request = gl.batch(["cat", "text"], bundle=tree(tmp_path, {"text": "rare"}))
    (first := client.submit(request)).wait(SECONDS_MAX)
    for path in copies(hosts, b"rare").values():
        path.write_text("lost")
    stuck = client.job(hosts[1].batch(["cat", "text"], replicas=2, bundle=first.spec()["bundle"]))
    wait_for(lambda: not copies(hosts, b"rare"))
    assert stuck.cancel(wait=SECONDS_MAX)["state"] == "cancelled"
    assert client.submit(request).wait(SECONDS_MAX)["state"] == "succeeded"


@pytest.mark.full
def test_setup_and_a_reused_sandbox_see_the_new_files(hosts, tmp_path):
    client = hosts[1].client()
    for version in ("a", "b"):
        source = tree(tmp_path, {"version": version})
        job = client.submit(gl.batch(["cat", "seen"], bundle=source, setup="cat version >> seen", reuse="k", node="n1"))
        assert job.wait(SECONDS_MAX)["state"] == "succeeded"
    assert hosts[1].output(job.id) == ["ab"]


@pytest.mark.full
def test_an_interrupted_upload_resumes(hosts, tmp_path):
    request = gl.batch(["wc", "-c", "data"], bundle=tree(tmp_path, {"data": os.urandom(16 * 2**20)}))
    client, seen = hosts[1].client(), []

    def interrupt(progress):
        if progress.stage == "sending" and progress.done_bytes > 4 * 2**20:
            raise InterruptedError

    client.on_upload = interrupt
    with pytest.raises(InterruptedError):
        client.submit(request)
    client.on_upload = seen.append
    assert client.submit(request).wait(SECONDS_MAX)["state"] == "succeeded"
    assert seen[-1].done_bytes <= 12 * 2**20


@pytest.mark.full
def test_a_second_copy_is_restored_after_a_holder_is_lost(hosts, tmp_path):
    leader = hosts.leader()
    entry = next(node for node in hosts.all if node is not leader)
    request = gl.service(["sleep", "600"], port=False, gpus=1, bundle=tree(tmp_path, {"text": "durable"}))
    with pytest.warns(gl.JobWaits):
        entry.client().submit(request)
    assert len(copies(hosts, b"durable")) == 2
    entry.kill9()
    wait_for(lambda: len(copies(hosts, b"durable")) == 3, what=leader.log_tail)


@pytest.mark.full
def test_the_examples_of_the_code_and_data_page_work(make_daemon, tmp_path):
    daemon, page = make_daemon().start(), (Path(__file__).parents[3] / "docs/reference/code-and-data.md").read_text()
    serve = "import os, http.server as h\nh.test(h.SimpleHTTPRequestHandler, port=int(os.environ['PORT']))"
    source = tree(tmp_path / "app", {"serve.py": serve, "train.py": "import sys; print('trained', sys.argv[2])"})
    script = f'set -eu\ngpulayer() {{ {shlex.join(daemon.command)} "$@"; }}\n'
    for language, code in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        python = f"gpulayer job cancel web\ngpulayer job wait web || true\n{sys.executable} <<'END'\n{code}END\n"
        script += "echo >> edited\n" + {"sh": code, "python": python}.get(language, "")
    options = {"env": daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}, "cwd": source, "timeout": 240}
    done = subprocess.run(["sh", "-c", script], stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    assert {"trained 3", "42"} <= set(done.stdout.splitlines())


@pytest.fixture
def own_hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 3)
    try:
        hosts.start().wait_for_members(voters=3)
        yield hosts
    finally:
        hosts.end()


@pytest.mark.full
@pytest.mark.parametrize("departure", ["leave", "remove"])
def test_a_new_copy_follows_a_departure_and_a_submit_needs_the_second_node(own_hosts, tmp_path, departure):
    leader = own_hosts.leader()
    entry = next(node for node in own_hosts.all if node is not leader)
    request = gl.service(["sleep", "600"], port=False, gpus=1, bundle=tree(tmp_path, {"text": "durable"}))
    with pytest.warns(gl.JobWaits):
        entry.client().submit(request)
    assert len(copies(own_hosts, b"durable")) == 2
    if departure == "leave":
        assert entry.cli("leave").returncode == 0
    else:
        entry.kill9()
        wait_for(lambda: leader.cli("node", "remove", entry.name).returncode == 0)
    first, second = (node for node in own_hosts.all if node is not entry)
    wait_for(lambda: {first, second} <= set(copies(own_hosts, b"durable")), what=leader.log_tail)

    second.kill9()
    with pytest.raises(gl.Refused) as raised:
        first.client().submit(gl.batch(["true"], bundle=tree(tmp_path, {"text": "single"})))
    assert raised.value.code == "bundle_not_stored"
