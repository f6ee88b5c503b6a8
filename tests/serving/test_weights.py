"""Real daemons fetch weights from a hub that counts its bytes, and from each other."""

import hashlib
import json
import os
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.hub import FakeHub, chat_model
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import WAIT_SECONDS, Daemon, wait_for
from tests.integration.leaks import command_lines
from tests.integration.local_cluster import SLEEP
from tests.integration.programs import sh
from tests.own_ports import free_port
from tests.serving.weight_jobs import GPU, started

MIB = 2**20
CHECKSUM = sh('sha256sum <"$GPULAYER_WEIGHTS/model.safetensors"')


def checksum(files):
    return f"{hashlib.sha256(files['model.safetensors']).hexdigest()}  -"


def run(daemon, command, **spec):
    job = daemon.batch(command, **spec)
    assert daemon.wait_ended(job)["state"] == "succeeded", daemon.output(job)
    return daemon.output(job)


def waiting_reason(daemon, job, code):
    return daemon.wait_replica(job, lambda replica: (replica["reason"] or {}).get("code") == code)["reason"]


def blobs(daemon):
    return sorted(path.stat().st_size for path in daemon.data_dir.glob("weights/blobs/*"))


@pytest.fixture(scope="module")
def shared_hub():
    with closing(FakeHub()) as hub:
        yield hub


@pytest.fixture
def hub(shared_hub):
    shared_hub.pause_at = None
    shared_hub.paused.clear(), shared_hub.resumed.clear()
    yield shared_hub
    shared_hub.resumed.set()


@pytest.fixture(scope="module")
def shared_hosts(shared_hub, tmp_path_factory):
    hosts = started(tmp_path_factory.mktemp("hosts"), shared_hub, 3, GPU + '[storage]\nweights_max = "40MiB"\n')
    yield hosts
    hosts.end()


@pytest.fixture
def hosts(shared_hosts):
    yield shared_hosts
    cancel_live_jobs(shared_hosts[1])


def test_a_download_holds_no_gpu_is_shared_while_it_runs_and_is_not_repeated(hosts, hub):
    repository, node = hub.add("org/shared", files := chat_model(8 * MIB)), hosts[2]
    hub.pause_at = 4 * MIB
    job = node.batch(CHECKSUM, weights=["hf://org/shared"], gpus=1, replicas=3)
    assert node.call("GET", f"/v1/jobs/{job}/spec")["weights"] == [f"hf://org/shared@{repository.commit}"]
    hub.add("org/shared", chat_model())
    half = lambda each: [path.stat().st_size for path in each.data_dir.glob("weights/partial/*")] == [4 * MIB]  # noqa: E731
    wait_for(lambda: all(map(half, hosts.all)), what=lambda: node.call("GET", "/v1/weights"))
    node.wait_replica(job, lambda replica: "50% of 8" in replica["reason"]["text"])
    wait_for(lambda: "50%" in node.cli("model", "list").stdout)  # each node reports its progress by itself
    run(node, ["true"], gpus=1, replicas=3)
    hub.resumed.set()
    assert node.wait_ended(job)["state"] == "succeeded"
    assert node.output(job) == [checksum(files)] * 3
    assert hub.bytes_of("org/shared") == sum(map(len, files.values()))
    asked = hub.requests
    assert run(node, CHECKSUM, weights=node.call("GET", f"/v1/jobs/{job}/spec")["weights"]) == [checksum(files)]
    assert hub.requests == asked


@pytest.mark.full
def test_a_node_with_the_weights_is_preferred_and_others_copy_from_it(hosts, hub):
    hub.add("org/placed", files := chat_model(MIB) | {"other.bin": b"x" * 5000})
    reference = hosts[1].cli("model", "pull", "hf://org/placed#!*.bin", "--node", "n3").stdout.strip()
    assert run(hosts[1], sh("echo $GPULAYER_NODE $(ls $GPULAYER_WEIGHTS)"), weights=[reference], gpus=1) == [
        "n3 config.json model.safetensors tokenizer_config.json"
    ]
    sent = hub.bytes_of("org/placed")
    assert run(hosts[1], CHECKSUM, weights=[reference], node="n2") == [checksum(files)]
    assert hub.bytes_of("org/placed") == sent
    job = hosts[1].submit(SLEEP, port=False, weights=[reference], name="user")
    assert "in use by user" in hosts[1].cli("model", "remove", "org/placed").stderr
    hosts[1].cancel(job)
    hosts[1].wait_ended(job)
    removed = hosts[1].cli_json("model", "remove", "org/placed")
    assert removed == {"removed": [reference], "unreachable": [], "used_by": []}
    assert not any(len(files["model.safetensors"]) in blobs(each) for each in hosts.all)


@pytest.mark.full
def test_an_update_fetches_before_it_stops_anything(hosts, hub):
    hub.add("org/old", chat_model()), hub.add("org/new", chat_model(2 * MIB))
    node, hub.pause_at = hosts[1], MIB
    node.wait_ready(job := node.submit(SLEEP, port=False, gpus=1, node="n1", weights=["hf://org/old"]))
    pid = node.replica(job)["pid"]
    node.client().job(job).update(weights="hf://org/new")
    wait_for(lambda: "50%" in node.cli("model", "list").stdout)
    assert (node.replica(job)["pid"], node.replica(job)["state"]) == (pid, "ready")
    hub.resumed.set()
    node.wait_replica(job, lambda replica: replica["state"] == "ready" and replica["pid"] != pid)


@pytest.mark.full
def test_the_least_recently_used_weights_make_room_but_not_those_in_use(hosts, hub):
    node = hosts[1]
    for name in "abc":
        hub.add(f"org/{name}", chat_model(15 * MIB))
    hub.add("org/huge", chat_model(30 * MIB))
    node.wait_ready(node.submit(SLEEP, port=False, node="n1", weights=["hf://org/a"]))
    for name in "bc":
        run(node, CHECKSUM, weights=[f"hf://org/{name}"], node="n1")
    held = {each["name"] for each in node.client().weights() if "n1" in each["nodes"]}
    assert held & {"org/a", "org/b", "org/c"} == {"org/a", "org/c"}
    reason = waiting_reason(node, node.batch(CHECKSUM, weights=["hf://org/huge"], node="n1"), "weights_unavailable")
    assert "too little disk space: it needs 30" in reason["text"]
    assert (sum(blobs(node)) <= 40 * MIB, hub.bytes_of("org/huge")) == (True, 0)


def test_a_local_directory_is_uploaded_once_and_stored_once(hosts, tmp_path):
    for path, content in (files := chat_model(3 * MIB)).items():
        (tmp_path / path).write_bytes(content)
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy/a b").symlink_to(tmp_path / "model.safetensors")
    command = sh(f'cmp "$GPULAYER_WEIGHTS/copy/a b" $GPULAYER_WEIGHTS_0/model.safetensors && {CHECKSUM[-1]}')
    for uploaded in ("3.0 MiB", "0 B"):
        done = hosts[1].cli("submit", "--weights", str(tmp_path), "--node", "n3", "--", *command)
        assert (done.stdout.strip(), f"uploaded {uploaded}" in done.stderr) == (checksum(files), True), done.stderr
    assert blobs(hosts[3]).count(len(files["model.safetensors"])) == 1


def test_changed_files_are_fetched_again_and_the_hubs_cache_is_used(hosts, hub):
    repository, node = hub.add("org/cached", files := chat_model(MIB + 1)), hosts[2]
    cached = node.home / "hf/hub/models--org--cached/blobs" / repository.entries[-1]["lfs"]["oid"]
    cached.parent.mkdir(parents=True)
    cached.write_bytes(files["model.safetensors"])
    (directory,) = run(node, sh("echo $GPULAYER_WEIGHTS"), weights=["hf://org/cached"], node="n2")
    assert ("org/cached", "model.safetensors") not in hub.sent
    (path := Path(directory, "model.safetensors")).chmod(0o644)
    path.write_bytes(b"x" * (MIB + 1))
    assert run(node, CHECKSUM, weights=["hf://org/cached"], node="n2") == [checksum(files)]


def test_weights_that_have_rotted_on_a_peer_are_not_accepted(hosts, hub):
    repository = hub.add("org/rotten", files := chat_model(MIB))
    run(hosts[1], ["true"], weights=[reference := f"hf://org/rotten@{repository.commit}"], node="n2")
    blob = hosts[2].data_dir / "weights/blobs" / repository.entries[-1]["lfs"]["oid"]
    # The size and the time stay, so only the checksum shows the damage.
    before = blob.stat()
    blob.chmod(0o644), blob.write_bytes(bytes(before.st_size)), os.utime(blob, ns=(0, before.st_mtime_ns))
    job = hosts[1].batch(["true"], weights=[reference], node="n3")
    copy = hosts[3].data_dir / "weights/blobs" / blob.name
    wait_for(lambda: not blob.exists() or hosts[1].job(job)["ended_at_utc"])  # n3 has told n2, or has run the job
    assert not copy.exists() or copy.read_bytes() == files["model.safetensors"]


def test_damaged_files_in_the_hubs_cache_or_left_in_the_store_are_not_adopted(hosts, hub):
    node, files = hosts[1], {"cached": os.urandom(5000), "left": os.urandom(5000)}
    hub.add("org/adopted", files)
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    places = {"cached": node.home / "hf/hub/models--org--adopted/blobs", "left": node.data_dir / "weights/blobs"}
    for name, place in places.items():
        place.mkdir(parents=True, exist_ok=True)
        (place / digests[name]).write_bytes(bytes(5000))
    found = run(node, sh('cd "$GPULAYER_WEIGHTS" && sha256sum *'), weights=["hf://org/adopted"], node="n1")
    assert found == [f"{digest}  {name}" for name, digest in digests.items()]


def test_uploaded_weights_and_chunks_must_match_their_checksums(hosts):
    node, digest = hosts[1], hashlib.sha256(b"right").hexdigest()
    send = partial(node.request, "POST", body=b"wrong", headers={"Content-Type": "application/octet-stream"})
    assert send(f"/v1/chunks/{digest}")[0] == 400
    upload = {"name": "changed", "files": [{"path": "a", "size": 5, "sha256": digest}]}
    key = node.call("POST", "/v1/weight-uploads", upload)["key"]
    send(f"/v1/weight-uploads/{key}/{digest}?offset=0")
    assert json.loads(node.request("POST", "/v1/weight-uploads", upload)[1]).get("code") == "wrong_checksum"


@pytest.mark.full
@pytest.mark.parametrize("damage", [Path.unlink, partial(os.truncate, length=9)], ids=["deleted", "truncated"])
def test_a_node_that_has_lost_a_file_stops_offering_it(hosts, hub, damage):
    repository = hub.add("org/lost", files := chat_model(MIB))
    run(hosts[1], ["true"], weights=[reference := f"hf://org/lost@{repository.commit}"], node="n2")
    (blob := hosts[2].data_dir / "weights/blobs" / repository.entries[-1]["lfs"]["oid"]).chmod(0o644)
    damage(blob)
    assert run(hosts[1], CHECKSUM, weights=[reference], node="n3") == [checksum(files)]


@pytest.mark.full
def test_a_small_model_does_not_wait_for_a_large_one_with_a_common_file(hosts, hub):
    common = {"LICENSE": os.urandom(2000)}
    hub.add("org/large", chat_model(4 * MIB) | common), hub.add("org/small", files := chat_model(MIB // 2) | common)
    node, hub.pause_at = hosts[1], MIB
    large = node.batch(["true"], weights=["hf://org/large"], node="n3")
    assert hub.paused.wait(WAIT_SECONDS)
    assert run(node, CHECKSUM, weights=["hf://org/small"], node="n3") == [checksum(files)]
    hub.resumed.set()
    assert node.wait_ended(large)["state"] == "succeeded"


@pytest.mark.full
def test_jobs_whose_weights_do_not_fit_together_run_one_after_the_other(hosts, hub):
    node, hub.pause_at = hosts[1], MIB
    for name in "xyz":
        hub.add(f"org/{name}", chat_model(25 * MIB))
    # Even a pull that is under way gives up its room.
    node.client().pull_weights("hf://org/z", "n2")
    assert hub.paused.wait(WAIT_SECONDS)
    jobs = [node.batch(["true"], weights=[f"hf://org/{name}"], node="n2") for name in "xy"]
    wait_for(lambda: hub.bytes_of("org/x") >= MIB, seconds=30)
    waiting_reason(node, jobs[1], "weights_unavailable")
    node.client().remove_weights("org/z")
    hub.resumed.set()
    # A node without space otherwise waits for a minute.
    wait_for(lambda: all(node.job(job)["state"] == "succeeded" for job in jobs), seconds=30)


@pytest.mark.full
def test_bad_input_gets_its_cause(hosts, hub):
    node = hosts[3]
    hub.add("org/gated", chat_model(), token="hf_right")
    hub.add("org/escape", {"../../x": b"x"})
    for reference, expected in {
        "hf://org/absent": "has no model org/absent",
        "hf://org/gated@v9": "has no revision v9",
        "hf://org/gated": "gpulayer secret set HF_TOKEN",
        "hf://org/escape": "leaves its directory",
        "hf://org/a b": "is not a reference",
        "/nonexistent": "does not exist",
    }.items():
        with pytest.raises(gl.GpulayerError) as raised:
            node.client().submit(gl.batch(["true"], weights=reference))
        assert expected in f"{raised.value.message} {raised.value.hint}"
    hub.add("org/wrong", chat_model(5000)).files["model.safetensors"] = b"x" * 9000
    job = node.batch(["true"], weights=["hf://org/wrong"], gpus=1)
    assert (
        "model.safetensors from the hub has the wrong checksum"
        in waiting_reason(node, job, "weights_unavailable")["text"]
    )


@pytest.mark.root
def test_a_gated_model_is_only_for_owners_with_access(hub):
    repository = hub.add("org/private", files := chat_model(), token="hf_of_alice")
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("alice"), accounts.add("bob")
        # The daemon's own token has access, but users do not get it.
        daemon = Daemon(
            home,
            command=accounts.command(),
            api_port=free_port(),
            env=hub.env(home / "hf") | {"HF_TOKEN": "hf_of_alice"},
        )
        try:
            alice, bob = (UserOf(daemon.start() if name == "alice" else daemon, name) for name in ("alice", "bob"))
            assert alice.cli("secret", "set", "HF_TOKEN", stdin="hf_of_alice").returncode == 0
            script = (
                f"{CHECKSUM[-1]}; echo $GPULAYER_WEIGHTS; touch $GPULAYER_WEIGHTS/config.json 2>/dev/null || echo no"
            )
            daemon.wait_ended(job := alice.submit(sh(script), weights=["hf://org/private"]))
            found, directory, is_written = daemon.output(job)
            assert (found, is_written) == (checksum(files), "no")
            refused = bob.cli("submit", "--weights", f"hf://org/private@{repository.commit}", "--", "true")
            assert "is gated" in refused.stderr
            assert "is gated" in bob.cli("serve", "org/private", "--dry-run").stderr
            assert bob.run(f"test -e {directory} || echo hidden") == ["hidden"]
            assert json.loads(bob.cli("model", "list", "--json").stdout) == {"weights": []}
            assert "cannot install" in bob.cli("submit", "--weights", "env://evil==1", "--", "true").stderr
            assert "hf_of_alice" not in daemon.log_path.read_text() + str(command_lines())
        finally:
            daemon.end()


@pytest.mark.full
def test_another_node_resumes_when_the_downloading_one_dies(tmp_path, hub):
    hub.add("org/resumed", files := chat_model(16 * MIB))
    hub.pause_at, hosts = 8 * MIB, started(tmp_path, hub, 4)
    try:
        job = hosts[1].batch(CHECKSUM, weights=["hf://org/resumed"], gpus=1, replicas=3)
        sizes = lambda: [path.stat().st_size for path in tmp_path.glob("n*/data/weights/partial/*")]  # noqa: E731
        wait_for(lambda: sizes() == [8 * MIB] * 3, what=sizes)
        name = hosts[1].client().weights()[0]["transfers"][0]["node"]
        hosts[int(name[1])].kill9()
        hub.resumed.set()
        node = next(each for each in hosts.all if each.is_running)
        hosts.leader()
        assert node.wait_ended(job)["state"] == "succeeded"
        assert node.output(job) == [checksum(files)] * 3
        assert hub.bytes_of("org/resumed") < 25 * MIB
    finally:
        hosts.end()


def test_an_unreachable_hub_is_named(make_daemon, tmp_path):
    with closing(FakeHub()) as gone:
        env = gone.env(tmp_path / "hf")
    done = make_daemon(env=env).start().cli("serve", "org/model")
    assert (done.returncode, f"cannot reach the hub at {gone.url}" in done.stderr) == (5, True), done.stderr
    assert not os.path.exists(tmp_path / "hf/hub/models--org--model")
