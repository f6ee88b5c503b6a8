"""The files of LoRA adapters, and the plan for them."""

import json

from gpulayer.core.serving.builds import parse_engine
from gpulayer.core.serving.command import Part
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core.serving.corpus import described
from tests.core.serving.hosts import Host
from tests.fakes.hub import chat_model, safetensors


def adapter(files=None, **config):
    config = {"r": 8, "lora_alpha": 8, "target_modules": ["q_proj"], "base_model_name_or_path": "org/m"} | config
    usual = {"adapter_config.json": json.dumps(config).encode(), "adapter_model.safetensors": safetensors()}
    return usual | (files or {})


def planned(*adapters, model=None, engine=None, arguments=(), nodes=None, **options):
    """The adapters are named a, b and so on."""
    chosen, _, version = parse_engine(engine) if engine else (None, None, "")
    order = ModelOrder(
        Part("org/m", "hf://org/m", described(model or chat_model())),
        [Part(name, f"hf://org/{name}", described(files)) for name, files in zip("abc", adapters, strict=False)],
        chosen,
        arguments,
        spec_from_json({"kind": "service", "command": ["sh"], "gpus": 1} | options),
        is_sized=False,
        version=version,
    )
    return plan_for(order, nodes or [Host().node()])
