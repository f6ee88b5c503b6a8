"""A failed first start is blamed on the engine's build only after its output has been read."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.model.errors import Unreachable
from gpulayer.node.leader.engine_trials import EngineTrials


def test_output_that_a_node_did_not_send_is_not_taken_for_an_unknown_error():
    async def details(*arguments, **options):
        return {"attempt": SimpleNamespace(lines=(), missing="n2 does not respond")}

    trials = SimpleNamespace(_views=SimpleNamespace(owners=SimpleNamespace(details=details)))
    with pytest.raises(Unreachable, match="n2 does not respond"):
        trio.run(EngineTrials._error_of, trials, "attempt", "n2", 1)
