"""The forms in which people give a model's name."""

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_names import parse_model_name, served_name


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        (" Qwen/Qwen3-8B@v1 ", "Qwen/Qwen3-8B@v1"),
        ("gpt2", "gpt2"),
        ("hf://a/b@main#*.json", "a/b@main#*.json"),
        ("hf.co/a/b-GGUF:Q4_K_M", "a/b-GGUF:Q4_K_M"),
        ("huggingface.co/a/b-GGUF:latest", "a/b-GGUF"),
        ("https://huggingface.co/a/b/?library=vllm#usage", "a/b"),
        ("https://huggingface.co/a/b/tree/main", "a/b"),
        ("https://huggingface.co/a/b/tree/refs%2Fpr%2F3", "a/b@refs/pr/3"),
        ("https://huggingface.co/a/b/blob/main/config.json", "a/b"),
        ("https://huggingface.co/a/b/resolve/main/Q8/b-Q8_0-00002-of-00003.gguf?download=true", "a/b:Q8/b-Q8_0.gguf"),
        ("https://huggingface.co/a/b?show_file_info=b-Q5_K_M.gguf", "a/b:b-Q5_K_M.gguf"),
    ],
)
def test_a_name_or_an_address_is_taken(given, meant):
    assert str(parse_model_name(given)) == meant
    assert parse_model_name(meant) == parse_model_name(given)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ("llama3.2", "library=gguf&search=llama+3.2 "),
        ("qwen3:9000b", "one of the tags 8b, 0.6b"),
        ("qwen3:8b-instruct", "search=qwen+3+8b+instruct"),
        ("qwen2.5-coder:7b-base", "ORG/NAME"),
        ("gpt-oss:120b-cloud", "ORG/NAME"),
        ("novel:7b", "search=novel"),
        ("https://mirror.example/a/b/tree/main", "such as a/b"),
        ("https://huggingface.co/datasets/a/b", "ORG/NAME"),
        ("https://huggingface.co/", "ORG/NAME"),
    ],
)
def test_any_other_name_is_refused_with_what_to_type(given, advice):
    with pytest.raises(InvalidRequest) as refused:
        parse_model_name(given)
    assert advice in refused.value.hint


@pytest.mark.parametrize(
    ("given", "repository", "revision", "quantization"),
    [
        ("qwen3", "Qwen/Qwen3-8B-GGUF", "", ""),
        ("qwen3:32b@main", "Qwen/Qwen3-32B-GGUF", "main", ""),
        ("qwen3:30b-a3b-q4_K_M", "Qwen/Qwen3-30B-A3B-GGUF", "", "Q4_K_M"),
        ("qwen3:4b", "ggml-org/Qwen3-4B-Thinking-2507-Q8_0-GGUF", "", "Q8_0"),
        ("qwen3:4b-instruct", "ggml-org/Qwen3-4B-Instruct-2507-Q8_0-GGUF", "", "Q8_0"),
        ("qwen3:4b-q4_K_M", "Qwen/Qwen3-4B-GGUF", "", "Q4_K_M"),
        ("qwen3:30b", "Qwen/Qwen3-30B-A3B-GGUF", "", ""),
        ("qwen3:30b-thinking", "ggml-org/Qwen3-30B-A3B-Thinking-2507-Q8_0-GGUF", "", "Q8_0"),
        ("qwen3:30b-a3b-instruct-2507-q8_0", "ggml-org/Qwen3-30B-A3B-Instruct-2507-Q8_0-GGUF", "", "Q8_0"),
        ("qwen3.8:27b", "ggml-org/Qwen3.8-27B-GGUF", "", ""),
        ("qwen2.5:3b-instruct-q8_0", "Qwen/Qwen2.5-3B-Instruct-GGUF", "", "Q8_0"),
        ("https://ollama.com/library/gemma3:27b", "ggml-org/gemma-3-27b-it-GGUF", "", ""),
        ("nomic-embed-text:latest", "nomic-ai/nomic-embed-text-v1.5-GGUF", "", "F16"),
    ],
)
def test_a_name_of_ollama_means_a_gguf_repository(given, repository, revision, quantization):
    name = parse_model_name(given)
    assert name[:3] == (repository, revision, quantization)
    assert parse_model_name(str(name)) == name


def test_a_served_model_is_also_found_by_its_address():
    names = ("hf.co/a/b:Q8_0", "https://huggingface.co/a/b/tree/v2", "qwen3:8b", "my-route")
    assert [served_name(each) for each in names] == ["a/b:Q8_0", "a/b", "qwen3:8b", "my-route"]
