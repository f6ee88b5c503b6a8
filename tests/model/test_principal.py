"""Who may change whose jobs, and whose jobs come first."""

from gpulayer.model.access.principal import Principal

ALICE = Principal(owner="alice", user="alice")
HER_AGENT = Principal(owner="alice", user="alice", agent="t1")
HER_OTHER_AGENT = Principal(owner="alice", user="alice", agent="t2")
BOB = Principal(owner="bob", user="bob")
ALICE_AS_ADMIN = Principal(owner="alice")
AGENT_OF_THE_ADMIN = Principal(owner="alice", agent="t3")
ALL = (ALICE, HER_AGENT, HER_OTHER_AGENT, BOB, ALICE_AS_ADMIN, AGENT_OF_THE_ADMIN)


def test_a_user_may_change_the_jobs_of_her_account_and_an_agent_only_those_of_its_token():
    reach = {each: {other for other in ALL if each.may_change(other)} for each in ALL}
    assert reach == {
        ALICE: {ALICE, HER_AGENT, HER_OTHER_AGENT},
        HER_AGENT: {HER_AGENT},
        HER_OTHER_AGENT: {HER_OTHER_AGENT},
        BOB: {BOB},
        ALICE_AS_ADMIN: set(ALL),
        AGENT_OF_THE_ADMIN: {AGENT_OF_THE_ADMIN},
    }


def test_ones_own_jobs_come_first_and_then_those_with_the_same_owner():
    jobs = (BOB, HER_AGENT, ALICE)
    assert sorted(jobs, key=ALICE.precedence_of, reverse=True) == [ALICE, HER_AGENT, BOB]
    assert sorted(jobs, key=HER_AGENT.precedence_of, reverse=True) == [HER_AGENT, ALICE, BOB]


def test_a_person_owns_her_agents_jobs_and_an_agent_only_its_own():
    assert {each for each in ALL if ALICE.owns(each)} == set(ALL) - {BOB}
    assert {each for each in ALL if HER_AGENT.owns(each)} == {HER_AGENT}
    assert {each for each in ALL if ALICE.is_same(each)} == {ALICE, ALICE_AS_ADMIN}
