"""Write a chat model with random weights, which LoRA can teach a few facts in a second: tiny_llama.py DIRECTORY"""

import sys

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

END = "<end>"
TEMPLATE = "{% for each in messages %}{{ each.content }}\n{% endfor %}"


def write(directory):
    tokens = [END, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    by_bytes = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, []))
    by_bytes.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    by_bytes.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=by_bytes, eos_token=END, pad_token=END, chat_template=TEMPLATE)
    tokenizer.save_pretrained(directory)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=2,
        num_attention_heads=4,
        bos_token_id=None,
        eos_token_id=0,
        initializer_range=0.1,  # LoRA leaves the output layer as it is, so that must allow large logits
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(directory)


if __name__ == "__main__":
    write(sys.argv[1])
