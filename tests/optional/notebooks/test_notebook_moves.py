"""A notebook whose node is full moves to one that has a free GPU."""

from contextlib import closing

import pytest

from tests.integration.daemon import wait_for
from tests.integration.notebook_cluster import NotebookCluster

INSTALL = """
cd .notebook-env/lib/python3*/site-packages
mkdir tidy_data-1.2.dist-info mine-0.1.dist-info && touch mine-0.1.dist-info/direct_url.json
"""


def test_the_printed_command_moves_a_waiting_notebook_and_lists_its_packages(tmp_path):
    with closing(NotebookCluster(tmp_path)) as cluster:
        node, name = cluster.start()
        assert node.cli("job", "exec", name, "--", "sh", "-ec", f"echo work > notes\n{INSTALL}").returncode == 0
        assert node.client().notebook()["move"] is None
        cluster.stop_it_and_fill_its_node()
        assert node.client().start_notebook()["move"] is None  # n2 is cordoned

        node.call("POST", "/v1/nodes/n2/uncordon", {})
        waiting = node.cli("notebook", "--detach")
        assert f"gpulayer job move {name} n2" in waiting.stderr
        assert "packages" in waiting.stderr
        assert "requirements-moved-1.txt" in waiting.stderr

        assert node.cli("job", "move", name, "n2").returncode == 0
        assert node.client().notebook()["move"] is None
        assert node.job(name)["warning"] is None or node.job(name)["warning"]["code"] != "files_kept"
        assert any("%pip install -r requirements-moved-1.txt" in each for each in node.client().notebook()["notes"])
        files = node.cli("job", "exec", name, "--", "cat", "notes", "requirements-moved-1.txt").stdout.splitlines()
        assert [line for line in files if not line.startswith("#")] == ["work", "tidy_data==1.2"]
        assert any(line.startswith("# mine==0.1") for line in files)


@pytest.mark.full
def test_a_move_is_offered_for_other_gpus_and_in_a_drain_but_not_against_a_quota(tmp_path):
    with closing(NotebookCluster(tmp_path)) as cluster:
        node, name = cluster.start()
        client = node.client()
        node.cli("job", "exec", name, "--", "sh", "-ec", INSTALL)
        cluster.stop_it_and_fill_its_node()
        node.call("POST", "/v1/nodes/n2/uncordon", {})
        assert client.notebook()["move"] is None  # it is parked

        assert node.cli("quota", "set", "root", "--max-gpus", "1").returncode == 0
        client.start_notebook()
        node.wait_replica(name, lambda replica: replica["reason"]["code"] == "quota")
        assert client.notebook()["move"] is None
        assert node.cli("quota", "set", "root", "--max-gpus", "2").returncode == 0

        assert node.cli("notebook", "--gpus", "0").returncode == 0
        assert "Its kernels end" in client.start_notebook(gpus=1)["move"]["text"]
        assert node.cli("job", "move", name, "n2").returncode == 0
        assert len(node.replica(name)["devices"]) == 1

        node.cancel("train")
        assert node.cli("node", "drain", "n2", "--wait").returncode == 0
        assert wait_for(lambda: client.notebook()["move"])["node"] == "n1"
        assert node.cli("job", "move", name, "n1").returncode == 0
        # She has installed nothing since, so the first list is the only one.
        listed = node.cli("job", "exec", name, "--", "sh", "-c", "cat requirements-moved-*").stdout
        assert listed.count("tidy_data==1.2") == 1
