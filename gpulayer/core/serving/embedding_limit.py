"""Serve an embedding model with the input limit that it declares, or say that it gets a longer one. Pure.

For example, all-MiniLM-L6-v2 has 512 positions, but declares 256 tokens, at which sentence-transformers cuts an input.
Our server (runtime/weights/embedding_server.py) embeds all 512. Users have built indexes with those vectors, so that
stays the default, and `-- --truncate` gives the library's vectors.
"""

from collections.abc import Sequence

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.model.serving.model_facts import ModelFacts

TRUNCATE_OPTION = "--truncate"
_ENGINE = BUILT_IN["sentence-transformers"]
# RoBERTa and its relatives have two positions that no token can take.
_UNUSABLE_POSITIONS_MAX = 2


def engine_for_truncation(facts: ModelFacts, arguments: Sequence[str]) -> Engine | None:
    """Return the only engine that has the option, if the user has given it. A GPU would otherwise mean vLLM."""
    is_suitable = facts.task == "embedding" and facts.format in _ENGINE.formats
    return _ENGINE if is_suitable and TRUNCATE_OPTION in arguments else None


def notes_on_limit(facts: ModelFacts, engine: Engine, arguments: Sequence[str]) -> list[str]:
    declared = facts.declared_tokens
    if engine is not _ENGINE or TRUNCATE_OPTION in arguments or not declared or facts.shape is None:
        return []
    if declared >= facts.shape.context - _UNUSABLE_POSITIONS_MAX:
        return []
    return [
        f"the model declares a limit of {declared} tokens, which gpulayer raises to the model's whole context. A "
        "longer input thus gets a different vector than from the library sentence-transformers. To cut inputs as the "
        f"library does, add -- {TRUNCATE_OPTION}"
    ]
