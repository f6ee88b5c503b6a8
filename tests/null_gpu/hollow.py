"""Write a *hollow* model: its tensors have their real names and sizes, in sparse files that read as zeros.

Run as `hollow.py DIRECTORY` by an engine's Python, whose transformers knows the architecture. The directory has the
config.json. The quantized layouts are those that vLLM's loaders expect.
"""

import json
import math
import re
import struct
import sys
from pathlib import Path

# A larger file might not be mapped on a host with little memory.
SHARD_BYTES = 2**32
BITS = {"BF16": 16, "F16": 16, "F32": 32, "F8_E4M3": 8, "I32": 32, "I64": 64, "U8": 8}
GROUP = 128


def parameters_of(config):
    import torch
    import transformers

    plain = {key: value for key, value in config.items() if key != "quantization_config"}
    with torch.device("meta"):
        model = getattr(transformers, config["architectures"][0])(transformers.AutoConfig.for_model(**plain))
    return [(name, list(tensor.shape)) for name, tensor in model.named_parameters()]


def with_separate_experts(name, shape):
    """transformers stacks the experts of a layer, but Qwen's files have a matrix for each."""
    stacked = re.fullmatch(r"(.*experts)\.(gate_up|down)_proj", name)
    if stacked is None:
        return [(name, shape)]
    parts = stacked[2].split("_")
    each = [shape[1] // len(parts), shape[2]]
    return [(f"{stacked[1]}.{expert}.{part}_proj.weight", each) for expert in range(shape[0]) for part in parts]


def quantized(kind, rows, columns):
    """Return the tensors that stand for one matrix, with their types and shapes."""
    groups = columns // GROUP
    packed_columns = {
        "qweight": ("I32", [columns // 8, rows]),
        "qzeros": ("I32", [groups, rows // 8]),
        "scales": ("F16", [groups, rows]),
    }
    block_scales = {"weight_scale": ("U8", [rows, columns // 32])}
    return {
        "fp8": {"weight": ("F8_E4M3", [rows, columns]), "weight_scale_inv": ("BF16", [rows // GROUP, groups])},
        "awq": {
            "qweight": ("I32", [columns, rows // 8]),
            "qzeros": ("I32", [groups, rows // 8]),
            "scales": ("F16", [groups, rows]),
        },
        "gptq": packed_columns | {"g_idx": ("I32", [columns])},
        "auto-round": packed_columns,
        "mxfp4-pack-quantized": block_scales | {"weight_packed": ("U8", [rows, columns // 2])},
        "mxfp8-quantized": block_scales | {"weight": ("F8_E4M3", [rows, columns])},
        "pack-quantized": {
            "weight_packed": ("I32", [rows, columns // 8]),
            "weight_scale": ("BF16", [rows, groups]),
            "weight_shape": ("I64", [2]),
        },
        "float-quantized": {"weight": ("F8_E4M3", [rows, columns]), "weight_scale": ("BF16", [rows, 1])},
        "nvfp4-pack-quantized": {
            "weight_packed": ("U8", [rows, columns // 2]),
            "weight_scale": ("F8_E4M3", [rows, columns // 16]),
            "weight_global_scale": ("F32", [1]),
            "input_global_scale": ("F32", [1]),
        },
    }[kind]


def tensors_of(config):
    settings = config.get("quantization_config", {})
    kind = settings.get("format") or settings.get("quant_method")
    plain_type = "F16" if config.get("torch_dtype") == "float16" else "BF16"
    for whole, whole_shape in parameters_of(config):
        if kind == "mxfp4" and re.search(r"experts\.\w+_proj$", whole):
            experts, columns, rows = whole_shape
            yield f"{whole}_blocks", "U8", [experts, rows, columns // 32, 16]
            yield f"{whole}_scales", "U8", [experts, rows, columns // 32]
            continue
        for name, shape in with_separate_experts(whole, whole_shape):
            if kind in (None, "mxfp4") or not name.endswith("_proj.weight"):
                yield name, plain_type, shape
                continue
            for part, (part_type, part_shape) in quantized(kind, *shape).items():
                yield name.removesuffix("weight") + part, part_type, part_shape


def write_safetensors(path, tensors):
    header, end = {"__metadata__": {"format": "pt"}}, 0
    for name, kind, shape in tensors:
        start, end = end, end + size_of(kind, shape)
        header[name] = {"dtype": kind, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with open(path, "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)


def size_of(kind, shape):
    return math.prod(shape) * BITS[kind] // 8


def main(directory):
    shards, filled = [[]], 0
    for name, kind, shape in tensors_of(json.loads((directory / "config.json").read_text())):
        if filled > SHARD_BYTES:
            shards.append([])
            filled = 0
        shards[-1].append((name, kind, shape))
        filled += size_of(kind, shape)
    files = {}
    for number, shard in enumerate(shards, 1):
        path = directory / f"model-{number:05}-of-{len(shards):05}.safetensors"
        write_safetensors(path, shard)
        files |= {name: path.name for name, _, _ in shard}
    (directory / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
