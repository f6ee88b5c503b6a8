"""Which plans let a model answer on a CPU while it waits for its GPU."""

import pytest

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.on_cpu import plan_on_cpu
from gpulayer.core.serving.sizing import Hardware, Wishes, sizes_on
from gpulayer.files.serving.model_shapes import shape_of_gguf
from gpulayer.model.serving.model_facts import ModelFacts

KEYS = {"block_count": 36, "context_length": 40960, "embedding_length": 4096, "vocab_size": 151936}
KEYS |= {"attention.head_count": 32, "attention.head_count_kv": 8}


@pytest.mark.parametrize(
    ("gigabytes", "keys", "wishes", "contexts"),
    [
        (5, {}, {}, [32768, 8192]),
        (5, {}, {"context": 40000}, [40000, 8192]),
        (5, {}, {"context": 2048}, [2048]),
        (5, {}, {"gpus_milli": 1000}, None),
        (9, {}, {}, None),
        (18, {"expert_count": 128, "expert_used_count": 8}, {}, [32768, 8192]),
        (18, {"expert_count": 128}, {}, None),
        (26, {"expert_count": 8, "expert_used_count": 2}, {}, None),
    ],
)
def test_only_a_quick_model_on_planned_gpus_may_use_a_cpu(gigabytes, keys, wishes, contexts):
    metadata = {"general.architecture": "llama"} | {f"llama.{key}": value for key, value in (KEYS | keys).items()}
    facts = ModelFacts(
        format="gguf", task="chat", shape=shape_of_gguf(metadata), weight_bytes=gigabytes * 10**9, patterns=()
    )
    engine, wishes = BUILT_IN["llama.cpp"], Wishes(**wishes)
    size = next(sizes_on(Hardware("cuda", "H100", 80 * 1024, 1), facts, engine, wishes))
    planned = plan_on_cpu(facts, engine, size, wishes)
    assert (planned and [each.context for each in planned.sizes]) == contexts
