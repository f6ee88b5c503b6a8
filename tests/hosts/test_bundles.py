"""Bundles on hosts that share no files: each daemon's mount namespace hides the source and the other nodes."""

import hashlib
import os
import re

import pytest

import gpulayer as gl
from tests.files.bundles import tree
from tests.integration.daemon import GPULAYER, SECONDS_MAX

pytestmark = [pytest.mark.full, pytest.mark.production_timing]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return tmp_path_factory.mktemp("source")


@pytest.fixture(scope="module")
def cluster(make_cluster, source, tmp_path_factory):
    cluster, empty = make_cluster(3, disk_mib=256), tmp_path_factory.mktemp("empty")
    for node in cluster.nodes:
        hidden = [source, *(other.home for other in cluster.nodes if other is not node)]
        node.command = node.host.inside_with({str(path): empty for path in hidden}, *GPULAYER)
    return cluster.start()


def test_a_full_disk_refuses_the_upload_or_fails_the_start_with_a_reason(cluster, source):
    request = gl.batch(["true"], node="n3", bundle=tree(source / "full", {"data": os.urandom(16 * 2**20)}))
    free = os.statvfs(cluster[3].home)
    with open(filler := cluster[3].home / "filler", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, free.f_bavail * free.f_frsize - 72 * 2**20)
    try:
        with pytest.raises(gl.StorageFailed) as raised:
            cluster[3].client().submit(request)
        assert raised.value.code == "disk_full"
        assert not cluster[1].client().jobs("all")
        job = cluster[1].client().submit(request)
        # The node may notice its low disk before the job is placed on it.
        cluster.wait_for(lambda: re.search("disk.full|disk is too full", str(job.status()) + str(list(job.events()))))
        assert not list(cluster[3].data_dir.glob("sandboxes/*/work/*"))
        assert sum(chunk.stat().st_size for chunk in cluster[3].data_dir.glob("chunks/*")) < 2**20
    finally:
        filler.unlink()


def test_a_bundle_survives_the_loss_of_the_node_that_received_it(cluster, source):
    content = os.urandom(5 * 2**20)
    script = f"ls -A {source}; sha256sum < data"
    request = gl.batch(["sh", "-c", script], replicas=2, bundle=tree(source / "app", {"data": content}))
    for name in ("n1", "n2", "n3"):
        cluster[1].client().cordon(name)
    job = cluster[2].client().submit(request).id
    cluster[2].host.power_off()
    for name in ("n1", "n3"):
        cluster[1].client().uncordon(name)
    assert cluster[1].client().job(job).wait(SECONDS_MAX)["state"] == "succeeded"
    assert cluster[1].output(job) == [f"{hashlib.sha256(content).hexdigest()}  -"] * 2
