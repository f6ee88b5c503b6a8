"""A prepared attempt repeats its report until its gate opens."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.cluster.commands import ReplicaPrepared
from gpulayer.runtime.process.sandbox.placed_files import KEPT, UNCOPIED, save_names
from gpulayer.runtime.process.start.gate import pass_gate
from tests.runtime.process.attempts import an_attempt


class Node:
    """The attempt's context. The leader commits the report after 3 s, and opens the gate after 7 s."""

    def __init__(self, sandbox=None, *, gang=None, timeout=None):
        self.id = an_attempt()
        self.directory = sandbox
        self.cluster = self
        self.runs_as = SimpleNamespace(account=None)
        self.sources = SimpleNamespace(checkpoints=None)
        self.reports = []
        self.delays = []
        self._gang = gang
        self._spec = SimpleNamespace(checkpoint=None, start_timeout_seconds=timeout)

    def order(self, _=None):
        gate = "closed" if trio.current_time() < 3 else "prepared" if trio.current_time() < 7 else "open"
        assignment = SimpleNamespace(gate=gate, gang=self._gang, has_earlier_files=self.directory is not None)
        return SimpleNamespace(spec=self._spec, assignment=assignment)

    def report(self, prepared):
        self.reports.append((round(trio.current_time()), prepared))

    def emit(self, event):
        self.delays.append(event.reason.text)

    async def until_stopped(self, _run, step, _what):
        return await step()


@pytest.mark.parametrize(("gang", "delays"), [(None, []), (1, ["prepared; waiting for the other ranks"])])
async def test_the_report_is_repeated_only_while_the_gate_is_closed(autojump_clock, gang, delays):
    node = Node(gang=gang)
    assert await pass_gate(node, node.order(), 1, []) is None
    prepared = ReplicaPrepared(job=node.id.replica.job, replica=0, attempt=1)
    assert (node.reports, node.delays) == ([(0, prepared), (2, prepared)], delays)
    assert 7 <= trio.current_time() < 7.2


async def test_the_start_timeout_ends_the_wait(autojump_clock):
    node = Node(timeout=5)
    reason = await pass_gate(node, node.order(), 1, [])
    assert (reason.text, round(trio.current_time())) == ("another rank did not start within the start timeout", 5)


async def test_the_report_and_the_log_name_the_files_that_differ(autojump_clock, tmp_path):
    save_names(tmp_path, KEPT, ["app.py"])
    save_names(tmp_path, UNCOPIED, [".venv"])
    node, notes = Node(tmp_path), []
    await pass_gate(node, node.order(), 1, notes)
    _, prepared = node.reports[0]
    assert (prepared.kept_files, prepared.uncopied_files) == (("app.py",), (".venv",))
    assert [each.startswith("warning: ") for each in notes] == [True, True]
