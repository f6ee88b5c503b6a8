"""Plan a model, and the update of one that is served or still waits for its weights.

tests/core/serving checks the contents of plans. These tests check which job a request means, and what would change.
"""

import pytest
from msgspec import structs, to_builtins

from gpulayer.model.errors import Refused
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.wire.api.job_spec import spec_from_json
from tests.api.lab import Lab
from tests.api.lab_weights import COMMIT, with_weights
from tests.core.serving.corpus import described, repository
from tests.core.serving.hosts import Host

CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_hidden_layers": 4,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "vocab_size": 32000,
    "max_position_embeddings": 4096,
    "torch_dtype": "bfloat16",
}
FACTS = described(repository(CONFIG, "{{ messages }}"))
MODEL = "open/model"
OUTCOME = ("model", "notes", "service")


@pytest.fixture
def lab():
    lab = Lab(1)
    lab.hub, _ = with_weights(lab)
    lab.hub.facts = FACTS
    host = structs.asdict(Host().node().capabilities)
    del host["accounts"]
    lab.set_capabilities("gpu1", **host)
    return lab


def plan(client, model=MODEL, **body):
    return client.post("/v1/model-plans", {"model": model, **body}, only=OUTCOME)


def merge(client, model=MODEL, **body):
    return plan(client, model, update=True, merge=True, **body)


def waiting_options(planned):
    return waiting_request(spec_from_json(planned["spec"]))["options"]


def serve(client, model=MODEL, **body):
    """Carry out a plan, as `gpulayer serve` does."""
    planned = plan(client.quietly, model, update=True, **body)
    if service := planned["service"]:
        return client.quietly.post(f"/v1/jobs/{service['id']}/update", {"spec": planned["spec"]})["id"]
    return client.quietly.post("/v1/jobs", planned["spec"])["id"]


def test_a_plan_pins_the_model_and_needs_consistent_options(lab, snapshot):
    planned = plan(lab.alice)
    assert planned["spec"]["weights"][0].partition("#")[0] == f"hf://{MODEL}@{COMMIT}"
    plan(lab.alice, name="chat")
    plan(lab.alice, owner="bob")
    plan(lab.alice, merge=True)
    plan(lab.alice, update=True, unset=["min-replicas"])
    plan(lab.alice, options={"node": "gpu9"})
    plan(lab.alice, declaration={"name": 5})
    assert plan(lab.alice.quietly, "file:///home/alice/my model", facts=to_builtins(FACTS))["model"] == "my-model"
    plan(lab.alice, "file:///home/alice/tuned")
    assert lab.transcript == snapshot


def test_serving_a_model_again_keeps_its_plan_or_lists_what_would_change(lab, snapshot):
    serve(lab.alice, options={"min_replicas": 1, "env": {"DEBUG": "1"}, "shared": True})
    lab.hub.failure = Refused("the hub is unreachable", code="hub_unreachable")
    lab.note("the hub is down")
    plan(lab.alice, update=True, options={"min_replicas": 1, "env": {"DEBUG": "1"}, "shared": True})
    lab.hub.failure = None
    lab.note("the hub is up")
    plan(lab.alice, update=True)
    plan(lab.alice, update=True, options={"min_replicas": 2, "env": {"DEBUG": "2"}, "shared": False})
    plan(lab.alice, update=True, name="second", options={"name": "second"})
    assert lab.transcript == snapshot


def test_a_merge_changes_only_the_settings_that_it_names(lab, snapshot):
    serve(lab.alice, options={"min_replicas": 1, "env": {"DEBUG": "1"}}, arguments=["--seed", "1"])
    name = next(iter(lab.state.live_jobs())).name
    merge(lab.alice)
    merge(lab.alice, name, options={"max_replicas": 2})
    merge(lab.alice, arguments=["--seed", "2"])
    merge(lab.alice, unset=["env.DEBUG"])
    merge(lab.alice, "open/other", options={"name": name})
    merge(lab.alice, "open/other", options={"name": name, "model": ["open/other"]})
    merge(lab.alice, "open/other", options={"name": "new"})
    assert lab.transcript == snapshot


def test_a_model_that_is_already_served_is_reached_only_by_its_owner_or_an_admin(lab, snapshot):
    serve(lab.alice, options={"name": "llm"})
    agent = lab.agent_of(lab.bob)
    serve(agent, "open/other", options={"name": "trial"})
    lab.run(lab.bob, "train")
    plan(lab.alice, update=True)
    for client in (lab.bob, lab.ada, agent):
        plan(client, update=True)
    plan(lab.bob, "open/other", update=True)
    plan(lab.bob, "open/third", update=True, options={"name": "train"})
    plan(lab.ada, "open/third", update=True, options={"name": "llm"})
    plan(lab.bob, update=True, owner="alice")
    merge(lab.ada, owner="alice", options={"name": "llm", "max_replicas": 2})
    plan(lab.ada, update=True, owner="alice", options={"name": "none"})
    plan(lab.ada, "open/third", update=True, owner="alice")
    assert lab.transcript == snapshot


def test_a_merge_needs_to_know_which_copy_is_meant_and_keeps_a_command_of_the_user(lab, snapshot):
    first = serve(lab.alice, name="first")
    serve(lab.alice, name="second")
    merge(lab.alice)
    merge(lab.alice, "second", name="renamed")
    lab.alice.quietly.post(f"/v1/jobs/{first}/update", {"changes": {"command": ["sh", "-c", "own", "sh"]}})
    merge(lab.alice, "first", arguments=["--seed", "2"])
    lab.cancel(first)
    merge(lab.alice, f"{MODEL}@{'f' * 40}")
    assert lab.transcript == snapshot


def test_a_described_model_is_planned_again_only_if_its_request_has_changed(lab, snapshot):
    def planned(client=lab.alice.quietly, model=MODEL, whose=None, **request):
        entry = {"request": {"model": model, "options": {"name": "llm"}, **request}, "whose": whose or {}}
        return client.post("/v1/apply/plans", {"set": "lab", "models": {"llm": entry}})

    first = planned()["plans"]["llm"]
    lab.alice.quietly.post("/v1/apply", {"set": "lab", "description": {"services": {"llm": first}}})
    applied = lab.job("llm").spec
    lab.alice.quietly.post("/v1/jobs/llm/update", {"changes": {"command": ["by", "hand"]}})
    assert tuple(planned()["plans"]["llm"]["spec"]["command"]) == applied.argv
    assert lab.effects == []

    changed = planned(arguments=["--seed", "2"])["plans"]["llm"]
    assert changed["spec"]["command"][-2:] == ["--seed", "2"]
    assert changed["plan_request"] != first["plan_request"]

    lab.run(lab.alice, "train")
    planned(lab.alice, "train:out")
    planned(lab.bob, whose={"user": "alice"})
    assert lab.transcript == snapshot


def test_access_that_an_update_has_changed_stays_as_it_is(lab, snapshot):
    id = serve(lab.alice, options={"shared": True})
    lab.alice.quietly.post(f"/v1/jobs/{id}/update", {"changes": {"shared": False}})
    plan(lab.alice, update=True, options={"shared": True})
    assert lab.transcript == snapshot


def test_a_model_from_a_running_job_waits_and_later_options_are_added_to_its_request(lab, snapshot):
    lab.run(lab.alice, "train")
    lab.run(lab.alice, "retrain")
    planned = lab.alice.post("/v1/model-plans", {"model": "train:out"}, only=(*OUTCOME, "explanation"))
    assert (planned["spec"]["name"], planned["spec"]["command"]) == ("train-out", ["false"])
    serve(lab.alice, "train:out", options={"env": {"DEBUG": "1"}})
    shared = merge(lab.alice, "train-out", options={"shared": True})
    assert waiting_options(shared) == {"env": {"DEBUG": "1"}, "name": "train-out", "shared": True}
    assert not waiting_options(merge(lab.alice, "train-out", unset=["env.DEBUG"])).get("env")
    merge(lab.alice, "retrain:out", options={"name": "train-out"})
    plan(lab.bob, "train:out")
    assert lab.transcript == snapshot


def test_a_served_model_can_wait_for_new_weights_from_a_job(lab, snapshot):
    serve(lab.alice, options={"name": "llm", "env": {"DEBUG": "1"}})
    lab.run(lab.alice, "train")
    plan(lab.alice, "train:out", update=True, options={"name": "llm"})
    merge(lab.alice, "train:out", options={"name": "llm"})
    serve(lab.alice, "train:out", merge=True, options={"name": "llm"})
    assert waiting_request(spec_from_json(merge(lab.alice, "llm", unset=["env.DEBUG"])["spec"]))["unset"] == [
        "env.DEBUG"
    ]
    plan(lab.alice, update=True, options={"name": "llm", "env": {"DEBUG": "1"}})
    lab.finish("train", 3)
    plan(lab.alice, "train:out")
    assert lab.transcript == snapshot
