"""Write a tokenizer that has a family's size and its special tokens, and otherwise only bytes and fillers."""

import json

_QWEN = """
    <|endoftext|> <|im_start|> <|im_end|> <|object_ref_start|> <|object_ref_end|> <|box_start|> <|box_end|>
    <|quad_start|> <|quad_end|> <|vision_start|> <|vision_end|> <|vision_pad|> <|image_pad|> <|video_pad|> <tool_call>
    </tool_call> <|fim_prefix|> <|fim_middle|> <|fim_suffix|> <|fim_pad|> <|repo_name|> <|file_sep|> <tool_response>
    </tool_response> <think> </think>
"""
_HARMONY = """
    <|startoftext|> <|endoftext|> <|reserved_200000|> <|reserved_200001|> <|return|> <|constrain|> <|reserved_200004|>
    <|channel|> <|start|> <|end|> <|message|> <|reserved_200009|> <|reserved_200010|> <|reserved_200011|> <|call|>
"""
# The number of the first special token, those tokens, and the one that ends an answer.
QWEN = 151_643, _QWEN.split(), "<|im_end|>"
HARMONY = 199_998, _HARMONY.split(), "<|return|>"


def write(directory, family, template):
    first, special, end = family
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    # A byte-level tokenizer spells the 68 other bytes as the characters from U+0100.
    tokens = [*map(chr, visible), *(chr(256 + number) for number in range(256 - len(visible)))]
    # vLLM's sampler yields token 100 on the null GPU. It must be a whole character.
    tokens[100], tokens[64] = tokens[64], tokens[100]
    tokens += [f"w{number}" for number in range(first - len(tokens))]
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    bytes_only = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": False}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [
            {"id": number, "content": token, "special": token.startswith("<|"), **flags}
            for number, token in enumerate(special, first)
        ],
        "pre_tokenizer": bytes_only,
        "decoder": bytes_only,
        "model": {"type": "BPE", "vocab": {token: number for number, token in enumerate(tokens)}, "merges": []},
    }
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": end, "pad_token": "<|endoftext|>"}
    (directory / "tokenizer.json").write_text(json.dumps(tokenizer))
    (directory / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": template}))
