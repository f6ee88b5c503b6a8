"""A person extends an agent's token, also while the leader is ending it."""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.agent_rights import end_of
from gpulayer.core.cluster.access.agents import end_agent, extend_agent
from gpulayer.model.state.cluster import Token
from tests.core.cluster.access.agent_token import ID, at


def extended(state, **limits):
    return extend_agent(state, cmd.ExtendAgent(token=ID, **limits)).state


def ended(state, cause):
    return end_agent(state, cmd.EndAgent(token=ID, cause=cause)).state


def test_it_works_again_only_when_both_limits_allow_that():
    state = ended(at(200, used_hours=1), "time")
    with_time = extended(state, expires_at_utc=300)
    assert end_of(with_time, ID, 200) == "budget"
    assert end_of(extended(state, gpu_hours_max=2), ID, 200) == "time"
    assert end_of(extended(with_time, gpu_hours_max=2), ID, 200) is None


def test_an_end_that_was_proposed_before_the_extension_does_nothing():
    state = extended(at(200), expires_at_utc=300)
    assert ended(state, "time") == state


def test_no_limit_gets_lower_and_a_revoked_token_stays_revoked():
    assert extended(at(0), expires_at_utc=50, gpu_hours_max=0.5) == at(0)
    revoked = ended(replace(at(0), tokens={}), "revoked")
    assert extended(revoked, expires_at_utc=300) == revoked


def test_only_the_keys_that_expire_with_it_follow():
    state = at(0)
    keys = {
        id: Token(id=id, role="invoke", digest=id, created_at_utc=0, agent=agent, expires_at_utc=expiry)
        for id, agent, expiry in (("follows", ID, 100), ("brief", ID, 50), ("other", None, 100))
    }
    tokens = extended(replace(state, tokens=state.tokens | keys), expires_at_utc=300).tokens
    assert [tokens[id].expires_at_utc for id in keys] == [300, 50, 100]
