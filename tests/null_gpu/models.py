"""The hollow models of the real starts, made from the configurations and templates in shared/data/models."""

import hashlib
import json
import mmap
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cache import CACHE
from tests.core.serving.corpus import DATA
from tests.null_gpu import hollow, hollow_gguf, tokenizer


def _compressed(number_format, weights, activations=None):
    group = {"targets": ["Linear"], "weights": weights, "input_activations": activations}
    return {
        "quant_method": "compressed-tensors",
        "format": number_format,
        "config_groups": {"group_0": group},
        "ignore": ["lm_head", "re:.*mlp.gate$"],
        "quantization_status": "compressed",
    }


_INT4 = {"num_bits": 4, "type": "int", "symmetric": True, "strategy": "group", "group_size": 128}
_FP8 = {"num_bits": 8, "type": "float", "symmetric": True}
_FP4 = {"num_bits": 4, "type": "float", "symmetric": True, "strategy": "tensor_group", "group_size": 16}
_MX = {"type": "float", "symmetric": True, "strategy": "group", "group_size": 32, "scale_dtype": "torch.uint8"}
QUANTIZATIONS = {
    "FP8": {"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "weight_block_size": [128, 128]},
    "AWQ": {"quant_method": "awq", "bits": 4, "group_size": 128, "version": "gemm", "zero_point": True},
    "GPTQ": {"quant_method": "gptq", "bits": 4, "group_size": 128, "desc_act": False, "sym": True},
    "AutoRound": {
        "quant_method": "auto-round",
        "bits": 4,
        "group_size": 128,
        "sym": True,
        "packing_format": "auto_round:auto_gptq",
    },
    "MXFP4-dense": _compressed("mxfp4-pack-quantized", _MX | {"num_bits": 4}),
    "MXFP8": _compressed("mxfp8-quantized", _MX | {"num_bits": 8}, _MX | {"num_bits": 8, "dynamic": True}),
    "W4A16": _compressed("pack-quantized", _INT4),
    "W8A8": _compressed(
        "float-quantized", _FP8 | {"strategy": "channel"}, _FP8 | {"strategy": "token", "dynamic": True}
    ),
    "NVFP4": _compressed("nvfp4-pack-quantized", _FP4, _FP4 | {"dynamic": "local"}),
}
_IMAGES = {
    "image_processor_type": "Qwen2VLImageProcessorFast",
    "processor_class": "Qwen3VLProcessor",
    "size": {"longest_edge": 16_777_216, "shortest_edge": 65_536},
    "patch_size": 16,
    "temporal_patch_size": 2,
    "merge_size": 2,
    "image_mean": [0.5] * 3,
    "image_std": [0.5] * 3,
}
_VIDEOS = _IMAGES | {
    "video_processor_type": "Qwen3VLVideoProcessor",
    "size": {"longest_edge": 25_165_824, "shortest_edge": 4096},
}
_POOLING = [
    {"idx": 0, "name": "0", "path": "", "type": "sentence_transformers.models.Transformer"},
    {"idx": 1, "name": "1", "path": "1_Pooling", "type": "sentence_transformers.models.Pooling"},
]


class Model(NamedTuple):
    base: str
    """The repository whose configuration it has."""
    form: str = ""
    """A key of QUANTIZATIONS, `GGUF`, `Embedding` or `LoRA`. Empty for the published one."""
    layers: int | None = 2
    """None for all."""

    @property
    def name(self):
        return f"{self.base}-{self.form}" if self.form else self.base


def directory_of(model, python):
    """Return the model's files, which are sparse and so are kept. `python` is vLLM's."""
    sources = (Path(each) for each in (__file__, hollow.__file__, hollow_gguf.__file__, tokenizer.__file__))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources)) + repr(model).encode()).hexdigest()
    directory = CACHE / "null-gpu/models" / digest[:16] / model.name.partition("/")[2]
    if not directory.exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory.parent) as work:
            (Path(work) / "out").mkdir()
            _write(model, Path(work) / "out", python)
            if not directory.exists():  # another process may have been faster
                (Path(work) / "out").rename(directory)
    return directory


def files_of(directory):
    """Return the contents for a FakeHub, without reading the weights into memory."""
    files = {}
    for path in filter(Path.is_file, directory.rglob("*")):
        with open(path, "rb") as file:
            is_weights = path.suffix in (".safetensors", ".gguf")
            content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if is_weights else file.read()
        files[str(path.relative_to(directory))] = content
    return files


def _config_of(model):
    path = DATA / f"configs/{model.base.replace('/', '--')}.json"
    if not path.exists():
        pytest.skip(f"needs {path}")
    config = json.loads(path.read_text())
    text = config.get("text_config", config)
    if model.layers:
        text["num_hidden_layers"] = model.layers
        if "layer_types" in text:
            del text["layer_types"][model.layers :]
        if "vision_config" in config:
            config["vision_config"] |= {"depth": model.layers, "deepstack_visual_indexes": [0]}
    if model.form in QUANTIZATIONS:
        config["quantization_config"] = QUANTIZATIONS[model.form]
    if model.form in ("AWQ", "GPTQ"):
        config["torch_dtype"] = "float16"
    return config


def _write(model, directory, python):
    config = _config_of(model)
    family = {"gpt_oss": "gptoss", "qwen3_vl": "qwen3_vl"}.get(config["model_type"], "qwen3")
    template = (DATA / f"templates/{family}.jinja").read_text()
    if model.form == "GGUF":
        hollow_gguf.write(directory / "model-Q4_K_M.gguf", config, template)
        return
    if model.form == "LoRA":
        _write_adapter(model, config, directory)
        return
    documents = {"config.json": config}
    if "vision_config" in config:
        documents |= {"preprocessor_config.json": _IMAGES, "video_preprocessor_config.json": _VIDEOS}
    if model.form == "Embedding":
        pooling = {"word_embedding_dimension": config["hidden_size"], "pooling_mode_lasttoken": True}
        documents |= {"modules.json": _POOLING, "1_Pooling/config.json": pooling}
    for name, document in documents.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(json.dumps(document))
    tokenizer.write(directory, tokenizer.HARMONY if family == "gptoss" else tokenizer.QWEN, template)
    subprocess.run([python, "-I", hollow.__file__, directory], check=True)


def _write_adapter(model, config, directory):
    rank, width, queries = 16, config["hidden_size"], config["num_attention_heads"] * config["head_dim"]
    settings = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": ["q_proj"]}
    (directory / "adapter_config.json").write_text(json.dumps(settings | {"base_model_name_or_path": model.base}))
    tensors = [
        (f"base_model.model.model.layers.{layer}.self_attn.q_proj.lora_{part}.weight", "BF16", shape)
        for layer in range(config["num_hidden_layers"])
        for part, shape in (("A", [rank, width]), ("B", [queries, rank]))
    ]
    hollow.write_safetensors(directory / "adapter_model.safetensors", tensors)
