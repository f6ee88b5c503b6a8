"""What the leader refuses or changes before it proposes a route."""

from msgspec.structs import replace

from gpulayer.core.cluster.gateway.route_bindings import bound
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.url_target import UrlTarget
from tests.core.sketch import model, state

URL = "https://api.example"
TARGET = UrlTarget(url=URL, model="m")
OUTSIDE = ModelRoute(name="outside", targets=((URL, 1),), urls=(TARGET,))


def test_a_key_that_was_given_as_the_name_of_a_secret_is_refused_without_being_quoted():
    mistaken = replace(OUTSIDE, urls=(replace(TARGET, secret="sk-123", secret_owner="ann"),))
    assert bound(state(), mistaken).message == f"ann has no secret of the name that was given for {URL}"


def test_a_new_url_uses_the_proxies_unless_a_route_reaches_it_directly():
    assert bound(state(), OUTSIDE).urls[0].uses_proxy
    assert not bound(state(routes={"outside": OUTSIDE}), replace(OUTSIDE, name="other")).urls[0].uses_proxy


def test_a_target_that_its_owner_lacks_is_refused_with_a_way_to_find_it():
    refusal = bound(state(model()), ModelRoute(name="a", targets=(("llama@ann", 1),)))
    assert refusal.message == "ann has no model or service named llama"
    assert refusal.hint == "serve the model first; gpulayer job list shows the services and their owners"
