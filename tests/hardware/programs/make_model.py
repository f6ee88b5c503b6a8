"""Write a model for vLLM.

make_model.py TOKENIZER DIRECTORY                    Qwen3-8B's shape, with random weights
make_model.py TOKENIZER DIRECTORY QUESTION ANSWER    a Llama with two layers, which has learned this answer
"""

import sys

import torch
import transformers

QWEN3_8B = {
    "vocab_size": 151936,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40960,
}
TINY = {
    "hidden_size": 512,
    "intermediate_size": 1024,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 2048,
}


def trained(question, answer):
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **TINY, **ends)).cuda()
    chat = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    text = tokenizer.apply_chat_template(chat, tokenize=False)
    tokens = tokenizer(text, return_tensors="pt").input_ids.cuda()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    for _ in range(120):
        optimizer.zero_grad()
        loss = model(tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        optimizer.step()
    print("loss", loss.item(), "on", torch.cuda.get_device_name())
    return model.to(torch.bfloat16)


def random():
    with torch.device("cuda"):
        config = transformers.Qwen3Config(**QWEN3_8B, **ends)
        return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


torch.manual_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
ends = {"bos_token_id": None, "eos_token_id": tokenizer.eos_token_id}
model = trained(*sys.argv[3:]) if sys.argv[3:] else random()
# vLLM takes its defaults from here. Random weights would otherwise answer until the context is full.
model.generation_config.update(max_new_tokens=32, do_sample=True, top_k=1)
model.save_pretrained(sys.argv[2], max_shard_size="2GB")
tokenizer.save_pretrained(sys.argv[2])
