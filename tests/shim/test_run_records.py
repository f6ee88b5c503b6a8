"""What a shim takes over from an earlier shim in its sandbox."""

import os

import pytest

from gpulayer.shim.run_records import RunRecords
from gpulayer.shim.sandbox import Sandbox


@pytest.mark.parametrize(("boot_id", "started_boottime"), [("first boot", 12.5), ("second boot", None)])
def test_run_numbers_continue_but_the_timeout_does_so_only_within_one_boot(tmp_path, boot_id, started_boottime):
    sandbox = Sandbox(str(tmp_path))
    records = RunRecords(sandbox)
    os.close(records.create(3, {"run": 3, "boot_id": "first boot", "attempt_started_boottime": 12.5}))
    assert (records.load(boot_id), records.last_run) == (started_boottime, 3)
    sandbox.unlock()
