"""Without a leader, requests that wait for an election do not delay those that need none."""

import json
from types import SimpleNamespace

import trio

from gpulayer.api.http import auth
from gpulayer.api.http.to_leader import NoLeader
from gpulayer.model.access.token_cache import APPROVED_SECONDS


async def test_a_recent_token_is_accepted_while_unknown_ones_wait_for_a_leader(monkeypatch, autojump_clock):
    has_leader = True
    waiting = []

    async def ask_leader(node, head, *, is_patient):
        if has_leader:
            return json.dumps({"id": "t-1", "role": "read", "expires_at_utc": None})
        if is_patient:
            waiting.append(head.token_digest)
            await trio.sleep_forever()
        raise NoLeader("no leader", hint="wait")

    monkeypatch.setattr(auth, "ask_leader", ask_leader)
    cluster = SimpleNamespace(leads=False, has_log=False, state=SimpleNamespace(tokens={}))
    validator = auth.TokenValidator(SimpleNamespace(cluster=cluster))
    caller = await validator.validate("recent")

    has_leader = False
    async with trio.open_nursery() as nursery:
        for number in range(2 * auth.LOOKUPS_AT_A_TIME_MAX):
            nursery.start_soon(validator.validate, f"unknown-{number}")
        await trio.sleep(APPROVED_SECONDS + 1)
        assert len(waiting) == auth.LOOKUPS_AT_A_TIME_MAX
        with trio.fail_after(1):
            assert await validator.validate("recent") == caller
        nursery.cancel_scope.cancel()
