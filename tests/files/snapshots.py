"""Make a snapshot without a daemon."""

import os
from pathlib import Path

import gpulayer as gl
from gpulayer.client.run_code import in_snapshot
from gpulayer.files.snapshots.plan import LARGE_BYTES


def snapshot_of(directory):
    prepared = in_snapshot(gl.batch(["true"], name="train", workdir=str(directory)).spec, os.environ, None)
    return Path(prepared.record.code.snapshot.directory), prepared


def large(path):
    with open(path, "wb") as file:
        file.truncate(LARGE_BYTES)
