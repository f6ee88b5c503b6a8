"""Show which models a new key opens, and the notes on those that it does not."""

from gpulayer.core.gateway.key_reach import reach_of
from gpulayer.model.access.keys import KeyRules, Limits
from tests.core.case_texts import check_cases
from tests.core.cluster.states import service
from tests.core.sketch import job, state


def test_a_key_says_what_it_opens(snapshot):
    llm = job(service("llm", models=("chat",)))
    both = state(llm, job(service("coder", models=("code",), shared=True)))

    def only(name, **rules):
        return KeyRules(limits=Limits(models=(name,)), **rules)

    check_cases(
        snapshot,
        {
            "empty cluster": reach_of(state(), "", KeyRules()),
            "one service": reach_of(both, "coder", KeyRules()),
            "a service without models": reach_of(state(job(service(expose=True))), "web", KeyRules()),
            "unknown service": reach_of(both, "x", KeyRules()),
            "a model as the service": reach_of(both, "chat", KeyRules()),
            "unknown model": reach_of(both, "", only("x")),
            "unknown model in an empty cluster": reach_of(state(), "", only("x")),
            "a model of another service": reach_of(both, "coder", only("chat")),
            "a shared model": reach_of(both, "", only("code", scope="shared_models")),
            "a model that is not shared": reach_of(both, "", only("chat", scope="shared_models")),
            "nothing is shared": reach_of(state(llm), "", KeyRules(scope="shared_models")),
            "a model of another owner": reach_of(both, "", only("chat", scope="own_models", owner="bob")),
        },
    )
