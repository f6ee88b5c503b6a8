"""gpt-oss must answer on a node without the internet."""

from importlib.resources import files


def test_vllm_is_installed_with_the_harmony_that_contains_its_vocabulary():
    """Both packages provide the module openai_harmony, but openai-harmony downloads the vocabulary at its first use."""
    lock = files("gpulayer.runtime.weights").joinpath("locks/vllm.txt").read_text()
    packages = {line.partition("==")[0] for line in lock.splitlines()}
    assert packages & {"oss-harmony", "openai-harmony"} == {"oss-harmony"}
