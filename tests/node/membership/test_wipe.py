"""What a node deletes after it has left its cluster."""

from gpulayer.node.membership.wipe import forget_cluster_if_left, note_left
from tests.integration.run.repository import write


def test_only_the_clusters_data_goes_and_only_after_the_node_has_left(tmp_path):
    def files():
        return {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}

    of_cluster = {"cluster.json", "log.db", "peers.json", "voters.json", "usage-rewound-17.db"}
    others = {"sandboxes/a/work/model.pt", "weights/sets/a/model.gguf", "notes.db"}
    write(tmp_path, dict.fromkeys(of_cluster | others, ""))
    forget_cluster_if_left(tmp_path)
    assert files() == of_cluster | others
    note_left(tmp_path)
    forget_cluster_if_left(tmp_path)
    assert files() == others
