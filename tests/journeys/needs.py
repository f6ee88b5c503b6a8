"""Provide the libraries and the model for the guide to your own service."""

import importlib.util
from pathlib import Path

import pytest

MODEL = "all-MiniLM-L6-v2"


def needs_the_libraries() -> None:
    """Skip the test if the extra `examples` is not installed."""
    for module in ("huggingface_hub", "sentence_transformers"):
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"{module} is not installed: pip install '.[examples]'")


def download_model(directory: Path) -> None:
    needs_the_libraries()
    download_model_files(directory)


def download_model_files(directory: Path) -> None:
    """Download the model into `directory`, as that guide does. Skip the test if the hub is unreachable."""
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(
            f"sentence-transformers/{MODEL}",
            allow_patterns=["*.json", "*.txt", "*.safetensors"],
            local_dir=directory / MODEL,
        )
    except Exception as error:  # noqa: BLE001  (its libraries raise many types for a network failure)
        pytest.skip(f"the model cannot be downloaded from the Hugging Face hub: {error!r}")
