"""The warnings of cluster restore, for each kind of job in the backup. Nothing is written."""

import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.cli.commands.responses import NOW
from tests.core.cluster.states import Cluster, admit, gpu, submit
from tests.core.views.example_jobs import Example
from tests.eager import replace_everywhere


@pytest.fixture
def restore(shell, monkeypatch):
    def run(state, options="", *, is_whole=False):
        def write(data_dir, backup, name, archive):
            print(f"(restores {name} into {data_dir}, with the bundles of {archive or 'no file'})")

        backup = SimpleNamespace(state=state, made_at_utc=NOW)
        replace_everywhere(
            monkeypatch, "gpulayer.runtime.storage.backup_file.read_file", lambda name: (backup, is_whole)
        )
        replace_everywhere(monkeypatch, "gpulayer.node.raft.offline_recovery.restore", write)
        monkeypatch.setattr(os, "umask", lambda mask: print(f"(sets the umask {mask:03o})"))
        (shell.directory / "my.toml").write_text('name = "gpu1"\n')
        env = {"GPULAYER_CONFIG": f"{shell.directory}/my.toml", "GPULAYER_DATA_DIR": f"{shell.directory}/data"}
        shell.run(f"cluster restore backup {options}".strip(), env=env)

    return run


def with_batches(count):
    example = Example("train")
    for number in range(1, count):
        example.do(submit(replace(example.job.spec, name=f"train{number}")))
    return example.cluster.state


def test_a_restore_says_what_may_be_lost_or_repeated(shell, restore):
    alone = Cluster()
    alone.do(admit("gpu1", gpu("GPU-1")))
    restore(alone.state)
    restore(alone.state, "--data-dir new --name gpu2", is_whole=True)
    restore(alone.state, "--config my.toml --data-dir 'new data'")
    restore(with_batches(5))
    restore(with_batches(6))
    restore(Example("web").cluster.state)
    stateful = Example("web", stateful=True).cluster.state
    restore(stateful)
    restore(replace(stateful, feature_level=3))
    restore(replace(alone.state, policy=replace(alone.state.policy, retention_seconds=90 * 86400.0)))
    shell.assert_transcript()
