"""The plan for what a fine-tuning leaves: an adapter's template and options, and a model without a tokenizer."""

import json

import msgspec
import pytest

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.plan import with_adapter_first
from gpulayer.model.errors import Refused
from gpulayer.model.serving.plan_record import BASE_SUFFIX
from tests.core.serving.adapters import adapter, planned
from tests.core.serving.corpus import described
from tests.fakes.hub import chat_model

OWN = {"chat_template.jinja": b"own {{ tools }}"}
OTHER = {"chat_template.jinja": b"other"}
LIKE_BASE = {"chat_template.jinja": b"x\n"}
WITHOUT_TOKENIZER = {path: content for path, content in chat_model().items() if "tokenizer" not in path}


def templates_of(plan):
    return plan.job["command"][2].partition(" --chat-template ")[2].partition(" ")[0]


def notes_of(plan):
    return " ".join(note for note in plan.notes if "chat template of" in note or "own chat template" in note)


@pytest.mark.parametrize("engine", [None, "sglang"])
def test_an_adapters_template_wins_and_a_note_says_so(engine):
    plan = planned(adapter(), adapter(OWN), engine=engine)
    assert templates_of(plan) == '"$GPULAYER_WEIGHTS_2"/chat_template.jinja'
    assert "b has its own chat template; the engine takes only one, so org/m, a will use it too" in plan.notes


@pytest.mark.parametrize("files", [LIKE_BASE, {"tokenizer_config.json": b"{}"}, {"tokenizer_config.json": b"{"}])
def test_an_adapter_without_a_template_of_its_own_changes_no_command(files):
    plan, plain = planned(adapter(files)), planned(adapter())
    assert (plan.job["command"], plan.notes) == (plain.job["command"], plain.notes)


def test_the_facts_of_other_models_get_no_new_key():
    """The digest of a request has them, and a model is planned again when that changes."""
    for files in (chat_model(), adapter()):
        facts = msgspec.to_builtins(described(files))
        assert (list(facts)[-1], facts["traits"]) == ("adapter_rank", ())


@pytest.mark.parametrize(("first", "is_replaced"), [(OWN, True), (LIKE_BASE, False)])
def test_of_several_templates_the_first_is_used_and_the_others_are_named(first, is_replaced):
    plan = planned(adapter(first), adapter(OTHER), adapter(first))
    assert ("WEIGHTS_1" in templates_of(plan)) == is_replaced
    assert "the chat template of b is not used, because the engine takes only that of a" in notes_of(plan)


@pytest.mark.parametrize("option", ["--chat-template", "--chat_template", "--config"])
def test_the_users_template_wins(option):
    plan = planned(adapter(OWN), arguments=[option, "/mine"])
    assert (templates_of(plan), "of a is not used" in notes_of(plan)) == ("", True)


def test_a_base_model_without_a_template_chats_with_its_adapters():
    base = chat_model() | {"tokenizer_config.json": b"{}"}
    assert (planned(adapter(), model=base).task, planned(adapter(OWN), model=base).task) == ("completion", "chat")


def test_the_highest_rank_of_any_module_is_allowed():
    assert "--max-lora-rank 64 " in planned(adapter(rank_pattern={"q_proj": 64})).job["command"][2]


def test_an_adapter_beside_its_base_models_configuration_is_an_adapter():
    assert described(adapter({"config.json": chat_model()["config.json"]})).adapter_of == "org/m"


@pytest.mark.parametrize(
    ("config", "engine"), [({"modules_to_save": ["lm_head"]}, None), ({"use_dora": True}, "sglang")]
)
def test_an_adapter_that_the_engine_rejects_is_refused(config, engine):
    with pytest.raises(Refused, match=f"rejects the adapter's {next(iter(config))}") as refused:
        planned(adapter(**config), engine=engine)
    assert refused.value.hint.startswith("merge it")


@pytest.mark.parametrize("engine", ["sglang", "vllm==9.0"])
def test_an_engine_that_may_load_the_adapter_is_tried(engine):
    plan = planned(adapter(modules_to_save=["lm_head"]), engine=engine)
    assert any("may reject or ignore the adapter's modules_to_save" in note for note in plan.notes)


@pytest.mark.parametrize("options", [{}, {"engine": "sglang"}, {"engine": "transformers"}])
def test_a_model_without_its_tokenizer_is_refused(options):
    with pytest.raises(Refused) as refused:
        planned(model=WITHOUT_TOKENIZER | {"checkpoint-5/tokenizer.json": b"{}"}, **options)
    assert refused.value.hint.startswith("save the tokenizer")


def test_a_model_that_may_get_a_tokenizer_elsewhere_is_planned():
    config = json.loads(WITHOUT_TOKENIZER["config.json"]) | {"tokenizer_class": "ByT5Tokenizer"}
    for options in (
        {"arguments": ["--tokenizer=/t"]},
        {"arguments": ["--skip-tokenizer-init"]},
        {"arguments": ["--tokenizer-path", "/t"], "engine": "sglang"},
        {"setup": "true"},
        {"model": WITHOUT_TOKENIZER | {"config.json": json.dumps(config).encode()}},
    ):
        assert planned(**{"model": WITHOUT_TOKENIZER} | options).task == "completion"


@pytest.mark.parametrize(("base", "names"), [("a" + BASE_SUFFIX, ["a", "a" + BASE_SUFFIX]), ("m", ["m", "a"])])
def test_an_adapter_is_the_jobs_model_if_its_base_is_only_named_after_it(base, names):
    plan = planned(adapter(), arguments=("--served-model-name", base))
    plan = with_adapter_first(plan, [Part("a", "hf://org/a", described(adapter()))])
    assert (plan.model, plan.job["model"]) == (names[0], names)


def test_a_users_own_setup_gets_no_other_build():
    assert planned().builds is not None
    assert (planned(setup="pip install vllm").builds, planned(setup="pip install vllm").others) == (None, [])
