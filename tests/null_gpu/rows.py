"""The rows of the table of real starts. Each is one `gpulayer serve` on one simulated host."""

from typing import NamedTuple

from tests.null_gpu.models import Model

DENSE, EXPERTS = "Qwen/Qwen3-0.6B", "Qwen/Qwen3-30B-A3B-FP8"
NEWEST_DRIVER = 620
MODELS = {
    "BF16": Model(DENSE),
    **{form: Model(DENSE, form) for form in ("FP8", "AWQ", "GPTQ", "W4A16", "W8A8", "NVFP4", "GGUF")},
    **{form: Model(DENSE, form) for form in ("AutoRound", "MXFP4-dense", "MXFP8")},
    "MXFP4": Model("openai/gpt-oss-20b"),
    "FP8-experts": Model(EXPERTS),
    "AWQ-experts": Model(EXPERTS, "AWQ"),
    "NVFP4-experts": Model(EXPERTS, "NVFP4"),
    "images": Model("Qwen/Qwen3-VL-2B-Instruct"),
    "embeddings": Model(DENSE, "Embedding"),
}
ADAPTER = Model(DENSE, "LoRA")
FOUR_BITS = ("AWQ", "GPTQ", "W4A16", "MXFP4", "GGUF")


class Row(NamedTuple):
    card: str
    model: str
    driver: int = 580
    is_eager: bool = False
    gpus: float = 1
    has_adapter: bool = False

    @property
    def name(self):
        """Such as 5090-580-AWQ."""
        feature = "-adapter" if self.has_adapter else {1: "", 2: "-two-gpus"}.get(self.gpus, "-share")
        return f"{self.card}-{self.driver}-{self.model}{feature}"


def _formats(card, *models, driver=580):
    """Eager mode halves a start, and loads the same kernels for the weights. llama.cpp has no such mode."""
    return [Row(card, model, driver, is_eager=model != "GGUF") for model in models]


_ROWS = [
    *(Row(card, "BF16") for card in ("T4", "3090", "4090", "A100", "H100", "5090", "B200")),
    *_formats("5090", "FP8", "W8A8", "NVFP4", *FOUR_BITS, "AutoRound", "MXFP4-dense", "MXFP8"),
    *_formats("5090", "FP8-experts", "AWQ-experts", "NVFP4-experts"),
    # The driver that `serve` names.
    *_formats("5090", "AWQ", driver=595),
    *_formats("5090", *FOUR_BITS, driver=NEWEST_DRIVER),
    Row("B200", "FP8"),
    *_formats("B200", "NVFP4", *FOUR_BITS, "AutoRound", "MXFP4-dense", "MXFP8", "AWQ-experts"),
    *_formats("H100", "FP8", "NVFP4", "AWQ", "GPTQ", "W4A16", "MXFP4", "AWQ-experts"),
    *_formats("4090", "AWQ", "MXFP4", "GGUF"),
    *_formats("T4", "GPTQ"),
    *_formats("A100", "W4A16"),
    Row("5090", "BF16", driver=570),
    Row("4090", "BF16", gpus=0.25),
    Row("4090", "BF16", gpus=2),
    Row("4090", "BF16", has_adapter=True),
    Row("4090", "images"),
    Row("4090", "FP8-experts"),
    Row("4090", "embeddings"),
]
ROWS = {row.name: row for row in _ROWS}
