"""A model's table decides its job, and needs the hub only when its processes have to change."""

import pytest

import gpulayer as gl
from tests.fakes.hub import chat_model
from tests.optional.apply.applying import changes, options_of, run

TINY = '[models.tiny]\nsource = "org/tiny"\n'


def spec_of(node):
    return {key: value for key, value in node.client().job("tiny").spec().items() if key != "revision"}


@pytest.fixture
def outage(hub):
    def begin():
        hub.refusal = 503, {}

    yield begin
    hub.refusal = None


def test_every_change_by_hand_is_shown_and_undone_without_the_hub(node, files, outage):
    directory = files(a=TINY)
    assert changes(node, directory) == {"services.tiny": ("create", 0)}
    planned = spec_of(node)
    outage()
    for by_hand in ({"public": True}, {"max_replicas": 3}, {"env": {"A": "1"}}, {"model": ["other"]}, {"cpus": 1}):
        node.client().job("tiny").update(**by_hand)
        (change,) = node.cli_json("apply", directory)["changes"]
        assert (len(change["differences"]), spec_of(node)) == (1, planned), change
    assert changes(node, directory) == {}


@pytest.mark.full
def test_a_change_of_the_table_keeps_the_weights_until_it_names_another_revision(node, hub, files, outage):
    run(node, "apply", files(a=TINY))
    weights = spec_of(node)["weights"]
    newer = hub.add("org/tiny", chat_model() | {"generation_config.json": b"{}"}).commit
    node.restart9()  # it remembers the hub's last response for a while
    (exported := node.home / "exported.toml").write_text(run(node, "export"))
    assert changes(node, exported) == {}

    directory = files(a=TINY + 'arguments = ["--seed", "1"]\n')
    assert (list(changes(node, directory)), changes(node, directory)) == (["services.tiny"], {})
    assert (spec_of(node)["weights"], spec_of(node)["command"][-1]) == (weights, "1")
    pinned = TINY.replace("org/tiny", f"org/tiny@{newer}")
    run(node, "apply", files(a=pinned))
    assert newer in spec_of(node)["weights"][0]

    outage()
    for line, most in (("max-replicas = 7", 7), ("", spec_of(node)["max_replicas"])):
        (change,) = node.cli_json("apply", files(a=pinned + line))["changes"]
        assert [(each["key"], each["after"]) for each in change["differences"]] == [("max_replicas", most)]


def test_a_model_that_serve_has_made_is_adopted_as_it_is(node, files, outage):
    node.client().submit(gl.model("org/tiny"))
    outage()
    found = node.cli_json("apply", files(a=TINY), "--adopt")
    assert (found["changes"], found["adopted"]) == ([], ["services.tiny"])


def test_a_gated_model_is_planned_with_the_token_of_the_sets_owner(node, hub, files):
    hub.add("org/gated", chat_model(), token="hf_ann")
    gl.connect(*options_of(node, "ann")[1::2]).set_secret("HF_TOKEN", "hf_ann")
    directory = files(a='owner = "ann"\n[models.gated]\nsource = "org/gated"')
    refused = node.cli("apply", directory, "--dry-run", *options_of(node, "sam", "submit"))
    assert "a.toml:2: models.gated: only an admin" in refused.stderr
    assert list(changes(node, directory, *options_of(node, "bob"))) == ["services.gated"]
