"""The note on an embedding model's declared limit, and the command for --truncate."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from importlib.resources import files

import msgspec
import pytest

from gpulayer.api.serving.model_merges import _digest, is_same_version
from gpulayer.api.serving.model_parts import ModelSource
from gpulayer.model.serving.plan_record import Given, PlanRecord
from gpulayer.wire.api.model_updates import request_digest
from tests.core.serving.adapters import planned
from tests.core.serving.corpus import described
from tests.fakes.hub import embedding_model
from tests.integration.daemon import wait_for
from tests.own_ports import free_port
from tests.serving.models import ask

SERVER = "runtime/weights/embedding_server.py"
# As release 0.9.0 planned --truncate. Stored jobs keep this command.
PATCH = (
    "import sys, types; sys.dont_write_bytecode = True; sys.path[0] = sys.argv.pop(1); "
    'sys.argv = [word for word in sys.argv if word != "--truncate"]; import embedding_server as server; '
    "server._use_all_positions = lambda model: None; unchecked = lambda model: "
    "types.SimpleNamespace(tokenizer=model.tokenizer, encode=model.encode, max_seq_length=sys.maxsize); "
    "embed = server._embed; "
    "server._embed = lambda model, request, **options: embed(unchecked(model), request, **options); server.main()"
)
STORED_SCRIPT = (
    f'export PATH="$GPULAYER_WEIGHTS_1"/bin:"$PATH"; exec python -c \'{PATCH}\' "$GPULAYER_WEIGHTS_1" '
    '"$GPULAYER_WEIGHTS" --host "$GPULAYER_HOST" --port "$GPULAYER_PORT" --name org/m "$@"'
)
STORED_COMMAND = ["sh", "-c", STORED_SCRIPT, "sentence-transformers", "--truncate"]
# A word is a token, and a vector has the number of tokens that the model has read.
LIBRARY = """
from types import SimpleNamespace

class Vectors(list):
    shape = (1, 1)
    def astype(self, _):
        return [SimpleNamespace(tolist=each.copy) for each in self]

class SentenceTransformer:
    max_seq_length = 256
    transformers_model = SimpleNamespace(config=SimpleNamespace(max_position_embeddings=512))
    def __init__(self, *_, **__):
        pass
    def tokenizer(self, texts, **_):
        return {"input_ids": [each.split() for each in texts]}
    def encode(self, texts, **_):
        return Vectors([min(len(each.split()), self.max_seq_length)] for each in texts)
"""


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, "256"),
        ({"sentence_bert_config.json": b"{}", "tokenizer_config.json": b'{"model_max_length": 128}'}, "128"),
        ({"sentence_bert_config.json": b'{"max_seq_length": 510}'}, None),
        ({"sentence_bert_config.json": b'{"max_seq_length": "x"}'}, None),
        ({"sentence_bert_config.json": b"{", "tokenizer_config.json": b'{"model_max_length": 1e30}'}, None),
    ],
)
def test_only_a_limit_below_the_context_gets_a_note(changed, expected):
    notes = planned(model=embedding_model() | changed, engine="sentence-transformers").notes
    limits = [note.partition("declares a limit of ")[2].split()[0] for note in notes if "--truncate" in note]
    assert limits == ([expected] if expected else [])


def test_the_option_chooses_the_engine_that_has_it():
    usual, truncating = (planned(model=embedding_model(), arguments=each) for each in ([], ["--truncate"]))
    assert (usual.engine, truncating.engine) == ("vllm", "sentence-transformers")
    assert "--truncate" not in " ".join(usual.notes)


def test_a_local_model_that_an_earlier_release_has_planned_keeps_its_plan():
    facts = msgspec.to_builtins(described(embedding_model()))
    earlier = {key: value for key, value in facts.items() if key != "declared_tokens"}
    assert facts != earlier
    assert request_digest({"facts": facts, "options": {}}) == request_digest({"facts": earlier, "options": {}})
    given = Given(facts=_digest(earlier))
    record = PlanRecord(request="", model="m", engine="", task="embedding", sources=(), scaling={}, given=given)
    assert is_same_version(record, ModelSource("file:///m", facts=facts))


def command_for(*arguments):
    return planned(model=embedding_model(), engine="sentence-transformers", arguments=arguments).job["command"]


def test_the_option_changes_only_the_arguments():
    assert command_for("--truncate") == [*command_for(), "--truncate"]


@pytest.mark.parametrize(("arguments", "read"), [([], 445), (["--truncate", "--matryoshka"], 256)])
def test_the_planned_command_cuts_an_input_only_with_the_option(tmp_path, arguments, read):
    assert vector_from(command_for(*arguments), tmp_path) == [read]


def test_a_stored_command_that_patches_the_server_still_cuts_an_input(tmp_path):
    assert vector_from(STORED_COMMAND, tmp_path) == [256]


def vector_from(command, tmp_path):
    """Run a job's command, and return its vector for an input of 445 tokens."""
    (tmp_path / "sentence_transformers.py").write_text(LIBRARY)
    (tmp_path / "embedding_server.py").write_text(files("gpulayer").joinpath(SERVER).read_text())
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to(sys.executable)
    port = free_port()
    env = os.environ | dict.fromkeys(("GPULAYER_WEIGHTS", "GPULAYER_WEIGHTS_1"), str(tmp_path))
    env |= {"GPULAYER_HOST": "127.0.0.1", "GPULAYER_PORT": str(port)}

    def embedded():
        assert server.poll() is None
        with suppress(ConnectionRefusedError):
            return ask(f"127.0.0.1:{port}", "/v1/embeddings", json.dumps({"input": "cat " * 445}))[1]

    with subprocess.Popen(command, env=env) as server:
        try:
            return wait_for(embedded)["data"][0]["embedding"]
        finally:
            server.kill()
