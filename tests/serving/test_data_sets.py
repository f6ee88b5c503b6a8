"""Real daemons fetch data sets: from a hub through huggingface_hub, and as packs of small files from each other."""

import hashlib
import os
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from tests.fakes.hub import FakeHub
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import sh

MANY = {f"données/{number % 3}/{number}.jpg": os.urandom(number * 3) for number in range(1500)}


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        yield hub


@pytest.fixture(scope="module")
def hosts(hub, tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    for each in hosts.all:
        each.env |= hub.env(each.home / "hf")
    try:
        yield hosts.start()
    finally:
        hosts.end()


def directory_on(node, reference):
    """Run a job on the node, and return its directory of weights."""
    job = node.client().submit(gl.batch(sh("echo $GPULAYER_WEIGHTS"), weights=reference, node=node.name)).id
    assert node.wait_ended(job)["state"] == "succeeded"
    return Path(node.output(job)[0])


def contents(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def written(directory, files):
    for path, content in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content)
    return directory


def test_a_data_set_or_a_part_of_it_comes_from_the_hub(hosts, hub):
    files = {"README.md": b"about", "train/a.parquet": os.urandom(5000), "train/b.txt": b"b", "train2/c.txt": b"c"}
    commit = hub.add("datasets/org/squad", files).commit
    for part, expected in {
        "": list(files),
        f"@{commit}/train/#!*.txt": ["train/a.parquet"],
        "/train/b.txt": ["train/b.txt"],
    }.items():
        found = contents(directory_on(hosts[1], f"hf://datasets/org/squad{part}"))
        assert found == {path: files[path] for path in expected}
    assert len(hosts[1].cli_json("model", "remove", "datasets/org/squad")["removed"]) == 3


@pytest.mark.parametrize(
    ("glob", "expected"),
    [
        ("data/train-*.parquet", {"data/train-0.parquet", "data/train-1.parquet"}),
        pytest.param("*.parquet", {"top.parquet"}, marks=pytest.mark.full),
        pytest.param("data/**/*0.parquet", {"data/train-0.parquet", "data/train-x/0.parquet"}, marks=pytest.mark.full),
        pytest.param("d?ta/train-[01].*#!*0*", {"data/train-1.parquet"}, marks=pytest.mark.full),
        pytest.param("*/*-x", {"data/train-x/0.parquet"}, marks=pytest.mark.full),
        pytest.param("a[1]", {"a[1]"}, marks=pytest.mark.full),
    ],
)
def test_the_path_in_a_data_set_may_be_a_glob(hosts, hub, glob, expected):
    paths = ("top.parquet", "data/train-0.parquet", "data/train-1.parquet", "data/train-x/0.parquet", "a[1]", "a1")
    hub.add("datasets/org/shards", {path: path.encode() for path in paths})
    assert contents(directory_on(hosts[1], f"hf://datasets/org/shards/{glob}")).keys() == expected


def test_a_wrong_reference_to_a_data_set_gets_its_cause(hosts, hub):
    hub.add("datasets/org/gated", {"a": b"a"}, token="hf_right")
    hub.add("datasets/org/open", {"a": b"a"})
    for reference, expected in {
        "hf://datasets/org/absent": "has no data set org/absent",
        "hf://datasets/org/open@v9/a": "has no revision v9",
        "hf://datasets/org/open/absent/a": "has no files that match",
        "hf://datasets/org/open/../a": "is not a reference",
        "hf://datasets/org/gated": "gpulayer secret set HF_TOKEN",
    }.items():
        with pytest.raises(gl.GpulayerError) as raised:
            hosts[1].client().submit(gl.batch(["true"], weights=reference))
        assert expected in f"{raised.value.message} {raised.value.hint}"
    assert "is a data set" in hosts[1].cli("serve", "hf://datasets/org/open").stderr


@pytest.mark.full
def test_many_files_are_downloaded_once_and_resume_after_the_hubs_limit(hosts, hub):
    hub.add("datasets/org/many", MANY)
    job = hosts[1].batch(sh("echo $GPULAYER_WEIGHTS"), weights=["hf://datasets/org/many"], replicas=2)
    wait_for(lambda: hub.bytes_of("datasets/org/many"))
    hub.refuses_only_files, hub.refusal = True, (429, {"Retry-After": "0"})
    wait_for(lambda: hub.refused or hosts[1].job(job)["state"] == "succeeded")
    hub.refusal = None
    assert hosts[1].wait_ended(job)["state"] == "succeeded"
    assert [contents(Path(each)) for each in hosts[1].output(job)] == [MANY, MANY]
    assert hub.bytes_of("datasets/org/many") < 1.1 * sum(map(len, MANY.values()))


def test_many_files_are_uploaded_copied_repaired_and_removed(hosts, tmp_path):
    files = MANY | {"large": os.urandom(2**24)}
    source = written(tmp_path / "images", files)
    first, second = (directory_on(each, source) for each in hosts.all)
    assert contents(first) == contents(second) == files
    assert {path.stat().st_mode & 0o777 for path in (second, *second.rglob("*"))} == {0o444, 0o555}

    # A job of the daemon's own user changes a file. The pack is fetched again from the other node.
    changed = second / max(MANY)
    changed.chmod(0o644)
    changed.write_bytes(bytes(len(MANY[max(MANY)])))
    (reference,) = (each["reference"] for each in hosts[1].client().weights() if each["name"].endswith("/images"))
    wait_for(lambda: contents(directory_on(hosts[2], reference)) == files)

    # Another version of the data set shares the packs that have not changed.
    later = directory_on(hosts[1], written(source, {"z": b"new"}))
    assert contents(later) == files | {"z": b"new"}
    assert (later / min(MANY)).samefile(first / min(MANY))
    hosts[1].client().remove_weights(reference)
    wait_for(lambda: not first.exists() and not list(first.parent.glob("removed-*")))
    assert contents(later) == files | {"z": b"new"}


def test_a_pack_that_has_rotted_on_a_peer_is_not_accepted(hosts, tmp_path):
    files = {f"rotten/{path}": content for path, content in MANY.items()}
    client = hosts[1].client()
    reference = client.pull_weights(written(tmp_path / "rotten", files), "n1")["reference"]
    directory = hosts[1].data_dir / "weights/sets" / hashlib.sha256(reference.encode()).hexdigest()[:32]
    (directory / max(files)).chmod(0o644)
    (directory / max(files)).write_bytes(bytes(len(files[max(files)])))
    client.pull_weights(reference, "n2")
    wait_for(lambda: not any(each["nodes"] for each in client.weights() if each["reference"] == reference))
    assert not (hosts[2].data_dir / "weights/sets" / directory.name).exists()
