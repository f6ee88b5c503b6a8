"""Peer traffic cannot be read or replayed, and gossip keys reach all members."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.capture import capturing, packets
from tests.hosts.conftest import ClusterMaker
from tests.hosts.gossip_keys import REPLAY, keys_of
from tests.hosts.hosts import PEER_PORT, Cluster, Node
from tests.integration.daemon import remove
from tests.integration.programs import python, serve

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def whole(make_cluster: ClusterMaker) -> Cluster:
    """Provide a cluster with the log only on n1, so that no test waits for an election. The fourth host is not a
    member."""
    cluster = make_cluster(4).start(1)
    token = cluster[1].new_token(uses=2)
    for node in cluster.nodes[1:3]:
        node.up("--voter", "no", *node.join_words(cluster[1].address, token))
        node.wait_until_ready()
    cluster.wait_for_one_view()
    return cluster


@pytest.fixture
def cluster(whole: Cluster) -> Iterator[Cluster]:
    yield whole
    whole.wait_for_one_view()


def start_again(node: Node) -> None:
    node.up("--voter", "no")
    node.wait_until_ready()


def counted(node: Node, what: str) -> int:
    found = re.search(rf'gpulayer_peer_total{{what="{what}"}} (\d+)', str(node.request("GET", "/metrics")[1]))
    return int(found[1]) if found else 0


def agreed_keys(cluster: Cluster) -> list[str]:
    return [key["id"] for key in cluster[1].by_leader()["keys"]["ring"]]


def rotate(cluster: Cluster) -> None:
    old = agreed_keys(cluster)[0]
    done = cluster[1].cli("cluster", "rotate-keys")
    assert done.returncode == 0, done.stderr
    cluster.wait_for(lambda: agreed_keys(cluster)[0] != old, what="the new key to become primary")


def wait_until_it_has_the_keys(cluster: Cluster, node: Node) -> None:
    cluster.wait_for(lambda: keys_of(node) == agreed_keys(cluster), what=f"the keys at {node.name}")


def test_a_capture_holds_nothing_of_a_record_and_its_replay_changes_nothing(cluster: Cluster, tmp_path: Path) -> None:
    first, tapped, thief = cluster[1], cluster[2], cluster[4].host
    path, name, password = tmp_path / "capture", "a-name-to-look-for", "a-password-to-look-for"
    to_first = (first.address, PEER_PORT)

    def sent_to_first() -> list[bytes]:
        return [each.payload for each in packets(path) if each.is_datagram and each.target == to_first]

    tapped.kill9()
    with capturing(tapped.host, PEER_PORT, path):
        start_again(tapped)  # it sends its full record and receives those of the others
        job = first.submit(serve(), name=name, labels={"host": "n2"}, env={"PASSWORD": password})
        first.wait_ready(job)
        cluster.wait_for(lambda: cluster[3].endpoints(job))
        cluster.wait_for(lambda: len(sent_to_first()) >= 10)
    seen = packets(path)
    assert sum(len(each.payload) for each in seen if not each.is_datagram) > 4096, "links were captured too"
    everything = b"".join(each.payload for each in seen)
    for text in (name, password, job, tapped.address, "serve.py", first.status()["cluster_id"]):
        assert text.encode() not in everything

    cluster.wait_until_seen(tapped, "alive", by=[first])
    tapped.kill9()
    cluster.wait_until_seen(tapped, "unsupervised", by=[first])
    recording = tmp_path / "recording"
    recording.write_text("".join(f"{payload.hex()}\n" for payload in sent_to_first()))
    before, since = counted(first, "datagrams_replayed"), first.log_end()
    assert thief.run(*python(REPLAY), first.address, str(recording)).strip() == "0", (
        "a replayed packet must get no reply"
    )
    cluster.wait_for(lambda: counted(first, "datagrams_replayed") >= before + 5)
    assert [event for event in first.log_events("member.alive", since=since) if event["member"] == "n2"] == []
    assert first.states()["n2"] not in ("alive", "suspect")
    start_again(tapped)
    first.cancel(job)


@pytest.mark.full
def test_a_node_that_was_away_until_its_key_opened_nothing_is_given_the_new_ones(cluster: Cluster) -> None:
    away = cluster[2]
    held = keys_of(away)
    away.kill9()
    cluster.wait_until_seen(away, "unsupervised", by=[cluster[1]])
    rotate(cluster)
    rotate(cluster)
    assert not set(held) & set(agreed_keys(cluster))
    start_again(away)
    wait_until_it_has_the_keys(cluster, away)


@pytest.mark.full
def test_the_keys_of_a_restored_backup_replace_newer_ones_and_can_be_rotated(cluster: Cluster, tmp_path: Path) -> None:
    """If the members kept their keys of a higher version, they could not read the leader's datagrams or finish a
    rotation."""
    first, backup = cluster[1], str(tmp_path / "backup")
    assert first.cli("cluster", "backup", backup).returncode == 0
    rotate(cluster)
    for node in cluster.nodes[1:3]:
        wait_until_it_has_the_keys(cluster, node)
    first.kill9()
    remove(first.data_dir)
    restored = first.cli("cluster", "restore", backup, "--name", "n1")
    assert restored.returncode == 0, restored.stderr
    first.up()
    first.wait_until_ready()
    for node in cluster.nodes[1:3]:
        wait_until_it_has_the_keys(cluster, node)
    rotate(cluster)
