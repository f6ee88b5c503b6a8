"""Each pinned vLLM understands the variables with which `serve` keeps its measurement of the GPU's memory."""

import pytest

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.runtime.process.start.cache import COMPILERS

pytestmark = pytest.mark.full


def test_the_measurement_is_kept_in_the_jobs_cache(vllm):
    caches = {name: f"/cache/{below}" for name, below in COMPILERS.items()}
    assert not vllm.call("startup_plan", caches)[0]

    is_kept, path = vllm.call("startup_plan", caches | BUILT_IN["vllm"].env)

    assert is_kept
    assert path.startswith("/cache/vllm/")
