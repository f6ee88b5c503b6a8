"""The servers that a node copies into an engine's environment."""

import ast
import os
from importlib.resources import files

import pytest

from gpulayer.core.serving.environments import EARLIER_TRANSFORMERS, TRANSFORMERS, name_for
from gpulayer.model.trees.weights import Manifest
from gpulayer.runtime.host.pythons import VERSIONS
from gpulayer.runtime.weights.store import WeightStore


@pytest.mark.parametrize("name", ["embedding_server.py", "speech_server.py", "notebook_server.py"])
def test_a_server_is_valid_in_the_oldest_python_of_an_environment(name):
    oldest = min(tuple(map(int, version.split("."))) for version in VERSIONS)
    ast.parse((files("gpulayer.runtime.weights") / name).read_text(), feature_version=oldest)


@pytest.mark.parametrize(
    ("name", "is_replaced"),
    # The last one's server cuts every long input, so today's would change the vectors of its stored jobs.
    [(TRANSFORMERS, True), (name_for("sentence-transformers", "6.0.0"), True), (EARLIER_TRANSFORMERS, False)],
)
def test_an_installed_environment_gets_the_current_embedding_server(tmp_path, name, is_replaced):
    store = WeightStore(tmp_path / "weights")
    store.prepare()
    manifest = Manifest(reference=f"env://{name}")
    script = store.directory(manifest.key) / "embedding_server.py"
    script.parent.mkdir()
    script.write_text("outdated")
    os.link(script, tmp_path / "of_a_neighbour")
    store.commit(manifest)

    assert store.use(manifest.key)
    current = (files("gpulayer.runtime.weights") / script.name).read_text()
    assert script.read_text() == (current if is_replaced else "outdated")
    assert (tmp_path / "of_a_neighbour").read_text() == "outdated"
    assert script.parent.stat().st_mode & 0o777 == 0o555


def test_an_environment_whose_python_has_been_removed_is_forgotten(tmp_path):
    store = WeightStore(tmp_path / "weights")
    store.prepare()
    manifest = Manifest(reference="env://engine==1")
    (tmp_path / "python3.14").touch()
    (link := store.directory(manifest.key) / "bin/python").parent.mkdir(parents=True)
    link.symlink_to(tmp_path / "python3.14")
    store.commit(manifest)
    assert store.use(manifest.key)

    (tmp_path / "python3.14").unlink()
    assert not store.use(manifest.key)
    assert manifest.key not in store.sets
