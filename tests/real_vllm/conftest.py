"""One process of each pinned vLLM, which a file's tests share."""

import pytest

from gpulayer.core.serving.vllm_releases import releases
from tests.real_vllm.process import python_of, running


@pytest.fixture(scope="module", params=releases())
def vllm(request, tmp_path_factory):
    if not python_of(request.param).exists():
        pytest.skip(f"vLLM {request.param} is not installed; .ci/run full installs it")
    with running(request.param, tmp_path_factory.mktemp("vllm")) as process:
        yield process
