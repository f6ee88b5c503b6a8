"""The settings that close ports, in a cluster's files."""

import pytest


@pytest.mark.parametrize("key", ["gateway-only", "close-exposed"])
def test_only_a_file_that_says_so_opens_the_ports_again(daemon, tmp_path, key):
    def is_on_after(text):
        (path := tmp_path / "cluster.toml").write_text(f'set = "lab"\n{text}')
        done = daemon.cli("apply", str(path), "--prune", "--yes")
        assert done.returncode == 0, done.stderr
        return daemon.client().policy()[key.replace("-", "_")]

    assert is_on_after(f"[policy]\n{key} = true")
    assert f"{key} = true" in daemon.cli("export").stdout
    assert is_on_after("[policy]\nmax-gpus = 4")
    assert is_on_after("[limits.bob]\nmax-gpus = 4")
    assert not is_on_after(f"[policy]\n{key} = false")
