"""Ask vLLM's own code how much KV cache a request takes. The Python of vLLM's environment runs this file.

The input is a JSON object of cases, each with the `words` of a command line and some `lengths`. The model is built on
PyTorch's meta device, its layers declare their caches, and vLLM's planner groups them. The attention backend is
Triton's, which runs on every GPU. The result is written to the file that the argument names.
"""

import json
import sys
import tempfile
from pathlib import Path

import torch
import vllm.platforms
from vllm.platforms.interface import DeviceCapability, Platform, PlatformEnum
from vllm.v1.attention.backends.registry import AttentionBackendEnum


class NoGpu(Platform):
    _enum = PlatformEnum.OOT
    device_name = device_type = "cpu"

    @classmethod
    def get_attn_backend_cls(cls, *_, **__):
        return AttentionBackendEnum.TRITON_ATTN.get_path()

    @classmethod
    def get_device_capability(cls, device_id=0):
        return DeviceCapability(9, 0)

    @classmethod
    def support_hybrid_kv_cache(cls):
        return True


def probe(words, lengths, rendezvous):
    # These modules read the platform when they are imported.
    from vllm import distributed
    from vllm.config import set_current_vllm_config
    from vllm.engine.arg_utils import EngineArgs
    from vllm.entrypoints.cli.serve import ServeSubcommand
    from vllm.model_executor.model_loader.utils import initialize_model
    from vllm.model_executor.models import registry
    from vllm.usage.usage_lib import UsageContext
    from vllm.utils.argparse_utils import FlexibleArgumentParser
    from vllm.utils.torch_utils import set_default_torch_dtype
    from vllm.v1.core import kv_cache_planning as planning
    from vllm.v1.worker.gpu.attn_utils import get_kv_cache_layer_configs

    registry._run_in_subprocess = lambda function: function()
    parser = FlexibleArgumentParser()
    ServeSubcommand().subparser_init(parser.add_subparsers(dest="subparser"))
    options = parser.parse_args([*words, "--skip-tokenizer-init", "--enforce-eager"])
    options.model = options.model_tag
    config = EngineArgs.from_cli_args(options).create_engine_config(UsageContext.OPENAI_API_SERVER)
    with set_current_vllm_config(config):
        if not torch.distributed.is_initialized():
            distributed.init_distributed_environment(1, 0, f"file://{rendezvous}", 0, "gloo")
        distributed.destroy_model_parallel()
        distributed.initialize_model_parallel()
        with set_default_torch_dtype(config.model_config.dtype), torch.device("meta"):
            initialize_model(config)
        NoGpu.update_block_size_for_backend(config)
        config.cache_config.kv_cache_layout = "LBHNC"
        groups = planning.get_global_kv_cache_groups(config, [get_kv_cache_layer_configs(config)])
    builder = planning.get_kv_cache_config_builder(config)
    block = planning._pool_bytes_per_block(config, groups)

    def needed(length):
        config.model_config.max_model_len = length
        # plan_kv_cache keeps one block empty.
        return planning._max_memory_usage_bytes_from_groups(builder, config, groups) + block

    return {"block": block, "needed": [needed(each) for each in lengths]}


if __name__ == "__main__":
    vllm.platforms._current_platform = NoGpu()
    with tempfile.TemporaryDirectory() as directory:
        found = {name: probe(**case, rendezvous=f"{directory}/store") for name, case in json.load(sys.stdin).items()}
    Path(sys.argv[1]).write_text(json.dumps(found))
