"""Read from a config.json what each layer of a model keeps in memory. Pure. Raises TypeError or ValueError.

Every family spells its layout differently. A layout that is not recognized counts as full attention in every layer,
which overestimates the memory.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal

from msgspec.structs import replace

from gpulayer.model.serving.model_shape import CacheLayers

type Kind = Literal["full", "sliding", "state", "none"]
"""`state` is a fixed state instead of a KV cache. `none` has no attention, or reads the cache of another layer."""

LAYERS_MAX = 1024
_KIND_NAMES: Mapping[str, Kind] = {
    **dict.fromkeys(("sliding_attention", "chunked_attention"), "sliding"),
    **dict.fromkeys(("linear_attention", "mamba", "conv", "M"), "state"),
    **dict.fromkeys(("mlp", "moe", "-", "E"), "none"),
}
# These apply `sliding_window` to every layer. Others have the key and ignore it, or select layers in their own way.
_ALL_SLIDING = ("mistral", "mixtral", "phi3", "starcoder2")


class Keys(dict[str, Any]):
    """A configuration, which is untrusted."""

    def number(self, *names: str, layer: int | None = None) -> int:
        """Return the first of these that is set, or 0. Of a list, return that layer's value or the largest."""
        found = next((self[name] for name in names if self.get(name)), 0)
        if isinstance(found, list):
            found = found[layer] if layer is not None and layer < len(found) and found[layer] else max(found)
        if isinstance(found, float) and found.is_integer():
            return int(found)
        if not isinstance(found, int):
            raise TypeError(names[0])
        return found

    def table(self, name: str) -> Keys:
        return Keys(self[name] if isinstance(self.get(name), dict) else {})

    def each(self, name: str) -> list[Any]:
        """Return a value for each layer, or none."""
        return list(self[name]) if isinstance(self.get(name), list | str) else []

    @property
    def heads(self) -> int:
        return self.number("decoder_attention_heads", "num_attention_heads", "n_head", "n_heads")

    @property
    def kv_heads(self) -> int:
        in_group = [each.number("n_heads_in_group") for each in _attention_blocks(self)]
        if any(in_group):
            return self.heads // min(filter(None, in_group))
        return self.number("num_key_value_heads") or (1 if self.get("multi_query") else self.heads)

    @property
    def hidden_size(self) -> int:
        return self.number("hidden_size", "n_embd", "dim", "d_model")

    @property
    def head_dim(self) -> int:
        return self.number("head_dim", "attention_head_dim") or self.hidden_size // self.heads


def kinds_of(keys: Keys) -> list[Kind]:
    """Return the kind of each layer."""
    listed = _listed_kinds(keys)
    layers = keys.number("decoder_layers", "num_hidden_layers", "n_layer", "n_layers") or len(listed)
    if not 0 < layers <= LAYERS_MAX:
        raise ValueError(f"{layers} layers")
    # A list may go on with the layers that draft further tokens, which run only on request.
    kinds = (listed or _periodic_kinds(keys, layers))[:layers]
    kinds += ["full"] * (layers - len(kinds))
    with_own_cache = layers - keys.number("num_kv_shared_layers")
    return [kind if layer < with_own_cache else "none" for layer, kind in enumerate(kinds)]


def _listed_kinds(keys: Keys) -> list[Kind]:
    if names := keys.each("hybrid_override_pattern") or keys.each("layers_block_type") or keys.each("layer_types"):
        return [_KIND_NAMES.get(name, "full") for name in names]
    if flags := keys.each("hybrid_layer_pattern"):  # MiMo
        return ["sliding" if flag else "full" for flag in flags]
    return [
        "none" if each.get("no_op") or each.get("replace_with_linear") else "full" for each in _attention_blocks(keys)
    ]


def _attention_blocks(keys: Keys) -> list[Keys]:
    """Llama-Nemotron describes each layer in a table of its own."""
    return [Keys(each).table("attention") for each in keys.each("block_configs")]


def _periodic_kinds(keys: Keys, layers: int) -> list[Kind]:
    numbers = range(1, layers + 1)
    if linear := keys.table("linear_attn_config").each("kda_layers"):  # Kimi
        return ["state" if number in linear else "full" for number in numbers]
    if period := keys.number("full_attention_interval"):
        return ["state" if number % period else "full" for number in numbers]
    if period := keys.number("attn_layer_period"):  # Jamba
        return ["full" if layer % period == keys.number("attn_layer_offset") else "state" for layer in range(layers)]
    if attending := keys.each("full_attn_idxs") or keys.each("attn_layer_indices"):  # LFM2, Bamba
        return ["full" if layer in attending else "state" for layer in range(layers)]
    if period := keys.number("sliding_window_pattern"):
        return ["sliding" if number % period else "full" for number in numbers]
    is_all_sliding = keys.get("model_type") in _ALL_SLIDING and keys.number("sliding_window")
    return ["sliding" if is_all_sliding else "full" for _ in numbers]


def caches_of(keys: Keys, kinds: Sequence[Kind]) -> list[CacheLayers]:
    """Return each kind of cache, with the number of layers that have it."""
    found = Counter[CacheLayers]()
    for layer, kind in enumerate(kinds):
        if keys.each("compress_ratios"):
            found.update(_compressed_caches(keys, layer))
        elif kind in ("full", "sliding"):
            found.update([_attention_cache(keys, layer, kind), *_index_cache(keys, layer)])
    return [replace(cache, count=count) for cache, count in found.items()]


def _attention_cache(keys: Keys, layer: int, kind: Kind) -> CacheLayers:
    window = keys.number("sliding_window", "attention_chunk_size") if kind == "sliding" else 0
    if rank := keys.number("kv_lora_rank"):
        return CacheLayers(count=1, heads=1, elements=rank + keys.number("qk_rope_head_dim"), window=window)
    # One kind of layer may have dimensions of its own: the sliding ones in MiMo, and the full ones in Gemma 4.
    if kind == "sliding":
        heads, key, value = (keys.number(f"swa_{each}") for each in ("num_key_value_heads", "head_dim", "v_head_dim"))
    else:
        heads = keys.number("num_global_key_value_heads") if keys.get("attention_k_eq_v") else 0
        key = value = keys.number("global_head_dim")
    heads = heads or keys.number("num_key_value_heads", layer=layer) or keys.kv_heads
    key = key or keys.head_dim
    value = value or keys.number("v_head_dim") or key
    return CacheLayers(count=1, heads=heads, elements=key + value, window=window)


def _index_cache(keys: Keys, layer: int) -> Iterator[CacheLayers]:
    """Sparse attention keeps a small key for each token, by which it selects the tokens to attend to."""
    sparse = keys.table("sparse_attention_config")
    if any(sparse.each("sparse_attention_freq")[layer : layer + 1]):  # MiniMax
        yield CacheLayers(count=1, heads=1, elements=sparse.number("sparse_index_dim"), element_bytes=2)
    elif keys.number("index_head_dim") and keys.each("indexer_types")[layer : layer + 1] != ["shared"]:
        yield _fp8_index(keys)


def _fp8_index(keys: Keys) -> CacheLayers:
    """A byte for each element, and a scale of four."""
    return CacheLayers(count=1, heads=1, elements=keys.number("index_head_dim") + 4, element_bytes=1)


def _compressed_caches(keys: Keys, layer: int) -> Iterator[CacheLayers]:
    """DeepSeek V4 keeps a short window of each layer, and one entry for every 4 or 128 earlier tokens."""
    # An entry has a byte for each element, two for the rotary ones, and 8 bytes of scales.
    entry_bytes = keys.head_dim + keys.number("qk_rope_head_dim") + 8
    entry = CacheLayers(count=1, heads=1, elements=entry_bytes, element_bytes=1)
    yield replace(entry, window=keys.number("sliding_window"))
    ratio = sum(keys.each("compress_ratios")[layer : layer + 1])
    if ratio <= 1:
        return
    yield replace(entry, compression=ratio)
    # Tokens wait for their compression in float32. The finer layers have an index, and groups that overlap.
    if ratio == 4:
        yield replace(_fp8_index(keys), compression=ratio)
        waiting = 4 * (keys.head_dim + keys.number("index_head_dim"))
        window = 2 * ratio
    else:
        waiting = 2 * keys.head_dim
        window = ratio
    yield CacheLayers(count=1, heads=1, elements=waiting, window=window, element_bytes=4)


def state_elements_of(keys: Keys) -> int:
    """Return the state that one layer keeps for a request: a recurrent matrix, and the inputs of a convolution."""
    if kda := keys.table("linear_attn_config"):
        inner = kda.number("num_heads") * kda.number("head_dim")
        return _state(inner, kda.number("head_dim"), kda.number("num_heads"), kda.number("short_conv_kernel_size"))
    if inner := keys.number("linear_num_value_heads") * keys.number("linear_value_head_dim"):  # Gated DeltaNet
        groups = keys.number("linear_num_key_heads")
        kernel = keys.number("linear_conv_kernel_dim")
        return _state(inner, keys.number("linear_key_head_dim"), groups, kernel)
    if size := keys.number("ssm_state_size", "mamba_d_state"):
        inner = (
            keys.number("mamba_d_ssm")
            or keys.number("mamba_num_heads", "mamba_n_heads") * keys.number("mamba_head_dim")
            or keys.number("mamba_expand") * keys.hidden_size
        )
        groups = keys.number("n_groups", "mamba_n_groups")
        kernel = keys.number("conv_kernel", "mamba_d_conv")
        return _state(inner, size, groups, kernel)
    return _state(keys.hidden_size, 0, 0, keys.number("conv_L_cache"))  # LFM2 has only the convolution


def _state(inner: int, size: int, groups: int, kernel: int) -> int:
    return inner * size + max(0, kernel - 1) * (inner + 2 * groups * size)
