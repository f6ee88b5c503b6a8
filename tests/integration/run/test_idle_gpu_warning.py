"""A `run` for two GPUs says that it keeps one idle, although it follows its job."""

from contextlib import closing

import gpulayer as gl
from tests.integration.local_cluster import Hosts
from tests.integration.running import Project

TWO_GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 2\n'


def test_only_a_training_without_a_timeout_causes_the_warning(tmp_path):
    hosts = Hosts(tmp_path, 1, config=TWO_GPUS)
    try:
        node = hosts.start()[1]
        train = node.client().submit(gl.batch(["sleep", "600"], name="train", gpus=1))
        node.wait_replica(train.id, lambda replica: replica["pid"])
        with closing(Project(node, tmp_path / "project")) as project:
            errors = project.run("--name", "big", "--gpus", "2", "--wait", "0.1s", "true")[2]
        assert ("train has no time limit, and" in errors, "--after-any train" in errors) == (True, True), errors

        for job in node.client().jobs(names=["big"]):
            node.cancel(job["id"])
        train.update(timeout_seconds=3600)
        assert node.client().submit_document(gl.batch(["true"], gpus=2))["warning"] is None
    finally:
        hosts.end()
