"""Check what the GPU probe and its fake driver assume against NVIDIA's own header and assembler."""

import ast
import re
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest

from gpulayer.core.diagnosis.gpu import CAUSES
from gpulayer.probes import gpu

FAKE = Path(__file__).parents[1] / "fakes/fake_cuda.c"


def from_nvidia(name):
    spec = find_spec("nvidia")
    found = [path for place in (spec.submodule_search_locations if spec else ()) for path in Path(place).glob(name)]
    return found[0] if found else pytest.skip(f"needs nvidia/{name}, which the extra dev-servers installs")


@pytest.mark.full
def test_error_codes_and_functions_are_those_of_cuda_h():
    header = from_nvidia("cuda_runtime/include/cuda.h")
    codes = re.findall(r"(CUDA_ERROR_\w+)\s*= \d+", header.read_text(errors="replace"))
    assert {name for name in CAUSES if name.startswith("CUDA")} < set(codes)
    # The compiler holds the fake's numbers and signatures against the header.
    options = ["-fsyntax-only", "-Wall", "-Werror", "-DHAS_TOOLKIT", f"-I{header.parent}"]
    subprocess.run(["gcc", *options, FAKE], check=True)


@pytest.mark.full
@pytest.mark.parametrize("architecture", ["sm_50", "sm_90", "sm_120"])
def test_the_kernel_assembles(architecture, tmp_path):
    (source := tmp_path / "kernel.ptx").write_bytes(gpu.PTX)
    assembler = from_nvidia("cuda_nvcc/bin/ptxas")
    subprocess.run([assembler, "-arch", architecture, "-o", tmp_path / "kernel.cubin", source], check=True)
    assert b"increment" in (tmp_path / "kernel.cubin").read_bytes()


@pytest.mark.parametrize("name", ["gpu", "network"])
def test_a_probe_needs_only_python_3_8(name):
    tree = ast.parse(Path(gpu.__file__).with_stem(name).read_text(), feature_version=(3, 8))
    assert not any(
        "gpulayer" in ast.unparse(node) for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)
    )
