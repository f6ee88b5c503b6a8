"""A container is paused for a save, under either engine."""

import tarfile

import pytest

# The two files differ only between two of its writes.
COUNT = "i=0; while :; do i=$((i+1)); echo $i >> a; echo $i >> z; done"


@pytest.mark.full
@pytest.mark.root
def test_a_container_is_paused_for_a_save(node, image):
    job = node.submit(["sh", "-c", f"head -c 50000000 /dev/zero > large; {COUNT}"], image=image, stateful=True)
    node.wait_replica(job, lambda replica: node.cli("job", "exec", job, "--", "test", "-s", "z").returncode == 0)
    saved = node.cli("job", "files", job, "--save", "box.tar")
    assert saved.returncode == 0, saved.stderr
    with tarfile.open(node.home / "box.tar") as archive:
        first, last = (len(archive.extractfile(name).read().split()) for name in ("a", "z"))
    assert first - last in (0, 1)
