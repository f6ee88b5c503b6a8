"""No plan, size or advice fits only another team's host. The team vision, with alice, owns gpu1, and gpu2 is common."""

from types import SimpleNamespace

import pytest
from msgspec import structs

from gpulayer.core.cluster.commands import RunSchedule
from gpulayer.core.views.guest_queue import without_guests
from gpulayer.model.trees.weights import key_of
from gpulayer.optional.slurm.cli.options import merged, parse_arguments
from gpulayer.optional.slurm.cli.surroundings import surroundings
from tests.api.lab import DAY, Lab
from tests.api.lab_weights import with_weights
from tests.core.cluster.states import gpu
from tests.core.serving.corpus import described, repository
from tests.core.serving.hosts import Host
from tests.optional.slurm.translating import translated

CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 32000,
    "max_position_embeddings": 4096,
    "torch_dtype": "bfloat16",
}
FACTS = described(repository(CONFIG, "{{ messages }}"))
BORROW = "add --preemptible"


def give(lab, *nodes):
    lab.ada.quietly.post("/v1/teams/vision", {"members": ["alice"], "nodes": nodes})


@pytest.fixture
def lab():
    lab = Lab()
    lab.hub, _ = with_weights(lab)
    give(lab, "gpu1")
    return lab


def with_model(lab, gib, **facts):
    """Give gpu1 two H100s, and gpu2 two cards of 24 GiB."""
    lab.hub.facts = structs.replace(FACTS, weight_bytes=int(gib * 2**30), **facts)
    for name, card in (("gpu1", "H100"), ("gpu2", "4090")):
        has = structs.asdict(Host(card=card, containers="toolkit").node().capabilities)
        del has["accounts"]
        has["accelerators"] = tuple(structs.replace(each, uuid=name + each.uuid) for each in has["accelerators"])
        lab.set_capabilities(name, **has)


def plan(client, **options):
    return client.post("/v1/model-plans", {"model": "open/model", "options": options, "update": True})


def served(lab, client, **options):
    """Submit a plan whose weights every node has, and return its nodes."""
    spec = plan(client.quietly, **options)["spec"]
    for name in lab.nodes:
        lab.set_capabilities(name, weights=tuple(sorted(map(key_of, spec["weights"]))))
    job = client.quietly.post("/v1/jobs", spec)["id"]
    lab.settle()
    return [each["node"] for each in client.get(f"/v1/jobs/{job}")["replicas"]]


def test_a_model_is_sized_for_the_hosts_that_its_owner_may_use(lab):
    with_model(lab, 30)
    assert plan(lab.alice)["spec"]["gpus"] <= 1
    assert plan(lab.bob, preemptible=True)["spec"]["gpus"] <= 1
    assert plan(lab.bob)["spec"]["gpus"] == 2
    assert served(lab, lab.bob) == ["gpu2"]


@pytest.mark.parametrize("owned", [["gpu1"], ["gpu1", "gpu2"]])
def test_a_model_that_only_a_teams_host_fits_is_refused_with_advice_that_works(lab, owned):
    give(lab, *owned)
    with_model(lab, 60)
    error = plan(lab.bob)
    assert error["code"] == "never_fits"
    assert "gpu1, which the team vision owns" in error["message"]
    assert BORROW in error["hint"]
    assert "vision" in plan(lab.bob, node="gpu1")["message"]
    assert served(lab, lab.bob, preemptible=True) == ["gpu1"]


def test_a_team_is_not_blamed_for_a_model_that_fits_nowhere(lab):
    with_model(lab, 600)
    error = plan(lab.bob)
    assert "4090" in error["message"]
    assert "vision" not in str(error)
    give(lab, "gpu1", "gpu2")
    assert "does not fit" in plan(lab.bob)["message"]


def test_only_a_small_model_goes_to_a_common_cpu_unasked_and_is_told_about_the_teams_gpus(lab):
    with_model(lab, 1, format="gguf", architecture="llama")
    lab.set_capabilities("gpu2", accelerators=())
    small = plan(lab.bob.quietly)
    assert not small["spec"].get("gpus")
    assert any("the team vision" in note and BORROW in note for note in small["notes"])

    with_model(lab, 8, format="gguf", architecture="llama")
    lab.set_capabilities("gpu2", accelerators=())
    assert "--gpus 0" in plan(lab.bob)["hint"]
    assert "vision" not in str(plan(lab.bob.quietly, gpus=0)["notes"])


def test_a_served_model_is_planned_again_for_the_host_that_was_given_away(lab):
    give(lab)
    with_model(lab, 60)
    assert served(lab, lab.bob) == ["gpu1"]
    give(lab, "gpu1")
    assert plan(lab.bob.quietly, env={"DEBUG": "1"})["service"]["restarts"]
    assert "vision" in plan(lab.bob, name="second")["message"]


def test_only_models_that_fit_the_callers_hosts_are_suggested(lab):
    with_model(lab, 1)
    devices = [{each["device"] for each in who.get("/v1/model-suggestions")["models"]} for who in (lab.alice, lab.bob)]
    assert ["H100" in str(each) for each in devices] == [True, False]
    assert devices[1]


def test_a_stateful_service_is_not_moved_to_another_teams_host_but_returns_to_one_that_it_keeps(lab):
    lab.serve(lab.bob, "db", stateful=True)
    error = lab.bob.post("/v1/jobs/db/move", {"node": "gpu1", "empty": True})
    assert error["message"] == "db cannot run on gpu1, which the team vision owns"
    assert "add its owner to the team vision" in error["hint"]
    give(lab, "gpu1", "gpu2")
    assert lab.bob.post("/v1/jobs/db/move", {"node": "gpu2", "empty": True})["node"] == "gpu2"


def test_a_model_on_a_teams_host_is_not_given_to_a_stranger(lab):
    lab.serve(lab.alice, "llm", gpus=1, model=["llm"], shared=True)
    error = lab.ada.post("/v1/jobs/llm/give", {"owner": "bob"})
    assert error["message"] == "llm could not run as bob on gpu1: the team vision owns it"
    assert "team" in error["hint"]


def test_a_notebook_offers_the_hosts_on_which_it_can_start(lab):
    assert lab.bob.get("/v1/notebook")["barred_nodes"] == ["gpu1"]
    assert "barred_nodes" not in lab.alice.get("/v1/notebook")
    lab.bob.quietly.post("/v1/notebook", {"gpus": 1})
    lab.settle()
    give(lab, "gpu1", "gpu2")
    assert lab.bob.get("/v1/notebook")["barred_nodes"] == ["gpu1"]
    waiting = lab.sam.post("/v1/notebook", {"gpus": 1})
    assert "cannot borrow" in lab.sam.get(f"/v1/jobs/{waiting['id']}")["reason"]["hint"]


def explained(client, name):
    return client.get(f"/v1/jobs/{name}/explain")["replicas"][0]


def test_explain_says_that_whose_host_it_is_came_before_the_score(lab):
    lab.run(lab.bob, "common", gpus=1, preemptible=True)
    lab.run(lab.alice, "own", gpus=1)
    lab.run(lab.bob, "full", gpus=1)
    lab.run(lab.bob, "guest", gpus=1, preemptible=True)
    own, common, guest = (explained(lab.ada, name) for name in ("own", "common", "guest"))
    assert (own["node"], own["choice"]["among"]) == ("gpu1", "its teams' hosts")
    assert "gpu1 belongs to its team vision, and such a host comes before a better score elsewhere" in own["why"]
    assert common["choice"]["among"] == "the hosts that it need not borrow"
    assert "it is a guest of the team vision, so any job of a member stops it" in guest["why"]
    assert "among" not in guest["choice"]


def test_a_dry_run_and_a_count_leave_out_a_teams_host(lab):
    spec = {"command": ["work"], "gpus": 2, "spread": "any"}
    assert lab.bob.post("/v1/resources/fits", spec)["replicas"] == 1
    assert lab.bob.post("/v1/resources/fits", spec | {"preemptible": True})["replicas"] == 2
    lab.run(lab.bob, "full", gpus=2)
    assert "gpu1 owned by the team vision" in lab.bob.post("/v1/jobs?dry_run=1", spec)["summary"]
    assert lab.bob.post("/v1/jobs?dry_run=1", spec | {"preemptible": True})["summary"] == "fits now: 1 on gpu1"


def test_a_drain_with_only_a_teams_host_left_keeps_the_service_and_names_the_team(lab):
    lab.serve(lab.bob, "web", gpus=1)
    lab.ada.quietly.post("/v1/nodes/gpu2/drain", {})
    lab.settle()
    assert [each.node for each in lab.state.instances() if not each.withdrawn] == [lab.nodes["gpu2"].id]
    assert "owned by the team vision" in str(lab.ada.get("/v1/nodes/gpu2/drain"))


def test_a_waiting_guest_is_no_problem_and_does_not_make_the_queue_look_stuck(lab):
    lab.run(lab.alice, "own", gpus=2)
    lab.run(lab.bob, "guest", gpus=1, node="gpu1", preemptible=True)
    others = [
        lab.run(lab.bob, "too-large", gpus=4, preemptible=True),
        lab.run(lab.bob, "no-host", gpus=1, node="gpu1"),
        lab.run(lab.alice, "member", gpus=1, node="gpu1", preemptible=True),
    ]
    lab.wait(DAY)
    assert lab.ada.get("/v1/status")["problems"] == []
    assert list(without_guests(lab.state, [lab.job("guest").id, *others])) == others


def test_a_queued_job_one_that_uses_a_model_and_a_scheduled_one_wait_for_a_host_that_was_given_away(lab):
    give(lab)
    lab.serve(lab.bob, "llm", gpus=1, model=["llm"])
    waiting = [lab.submit(lab.bob, "queued", gpus=1), lab.submit(lab.bob, "eval", gpus=1, uses=["llm"])]
    schedule = {"spec": {"name": "nightly", "command": ["work"], "gpus": 1}, "cron": "@daily"}
    lab.bob.quietly.post("/v1/schedules", schedule)
    give(lab, "gpu1", "gpu2")
    (key,) = lab.state.schedules
    lab.do(RunSchedule(key=key, job="j-nightly"))
    lab.settle()
    for id in (*waiting, "j-nightly"):
        assert lab.bob.get(f"/v1/jobs/{id}")["state"] == "waiting"
    assert "owned by the team vision" in lab.bob.get("/v1/jobs/queued")["reason"]["text"]


def test_sbatch_spreads_a_total_of_gpus_over_the_hosts_that_the_job_may_use():
    lab = Lab(3)
    give(lab, "gpu1")
    lab.set_capabilities("gpu1", accelerators=tuple(gpu(f"GPU-{index}") for index in range(4)))
    client = SimpleNamespace(
        nodes=lambda: lab.bob.get("/v1/nodes"),
        fits=lambda request: lab.bob.quietly.post("/v1/resources/fits", request.body()),
    )
    options = merged([], parse_arguments(["--gpus=4"])[0])
    for may_borrow, nodes in ((False, 2), (True, None)):
        cluster = surroundings(options, ".", lambda: client, may_borrow=may_borrow).cluster
        assert translated("--gpus=4", cluster=cluster).keys.get("nodes") == nodes


def test_a_model_that_has_waited_for_its_training_waits_for_a_teams_host_instead_of_failing(lab):
    with_model(lab, 60)
    lab.run(lab.bob, "train")
    placeholder = lab.bob.quietly.post("/v1/model-plans", {"model": "train:out", "options": {"name": "tuned"}})
    lab.bob.quietly.post("/v1/jobs", placeholder["spec"])
    planned = lab.bob.quietly.post("/v1/model-plans", {"model": "open/model", "options": {"name": "tuned"}})
    assert "H100" in str(planned["explanation"])
