"""conda-forge's CUDA builds of llama.cpp, for hosts on which the makers' releases do not run. Pure.

A plan cannot know what a node's mirror has, so a reference names a CUDA version and leaves the build open. For
env://llama.cpp-conda-forge-cuda==12.9, each node installs the newest build that was made with CUDA 12.9 or older, and
keeps it. A suffix such as `,llama.cpp==6800` names one build.

env://llama.cpp-conda-forge-all-cards-cuda==12.9 leaves out the builds that have machine code only for some cards.
"""

import re
from typing import NamedTuple

from gpulayer.model.versions import accepts

CHANNEL = "conda-forge"
# From CUDA 12.8 on, llama.cpp compresses its kernels with zstd, which only a driver for this version can unpack.
COMPRESSED_KERNELS_CUDA = "12.4"
# The environment has 1.6 GiB. The installer and the channel's index are beside it until it is complete.
EXPECTED_BYTES = 3 * 2**30
_REFERENCE = re.compile(
    r"env://llama\.cpp-conda-forge-(?P<all_cards>all-cards-)?cuda==(?P<cuda>[0-9]{2}\.[0-9])"
    r"(?:,llama\.cpp==(?P<number>[0-9]{1,9}))?"
)


class CondaBuild(NamedTuple):
    cuda: str
    """The newest CUDA version with which it may have been made."""
    number: str = ""
    """Empty for the newest."""
    needs_all_cards: bool = False
    """Only a build with machine code for every card will do."""

    @property
    def name(self) -> str:
        """The name of its env:// reference."""
        cards = "all-cards-" if self.needs_all_cards else ""
        newest = f"llama.cpp-conda-forge-{cards}cuda=={self.cuda}"
        return f"{newest},llama.cpp=={self.number}" if self.number else newest


NEWEST = (CondaBuild("13.2"), CondaBuild("13.0"), CondaBuild("12.9"))
# The libggml-cuda.so of this build has machine code for every compute capability from 5.0 to 9.0. Those of builds 7700
# and 7880 have it only for 8.6, 8.9, 12.0 and 12.1, and otherwise PTX for 8.0, which only a driver of at least their
# own CUDA version can compile.
FOR_ALL_CARDS = CondaBuild("12.6", "6800")
# The recipe of each later build asks for machine code for every card that its CUDA version supports.
LAST_FOR_SOME_CARDS = 7880
# CUDA 13 has dropped the cards before Turing, and needs driver 580.
NEWEST_FOR_ALL_CARDS = CondaBuild("12.9", needs_all_cards=True)
# What the role user may install.
STANDARD = (*NEWEST, NEWEST_FOR_ALL_CARDS, FOR_ALL_CARDS)
_ARCHITECTURES_OF_6800 = """
    apertus arcee arctic arwkv7 baichuan bailingmoe bert bitnet bloom chameleon chatglm codeshell cohere2 command-r dbrx
    deci deepseek deepseek2 dots1 dream ernie4_5 ernie4_5-moe exaone exaone4 falcon falcon-h1 gemma gemma-embedding
    gemma2 gemma3 gemma3n glm4 glm4moe gpt-oss gpt2 gptj gptneox granite granitehybrid granitemoe grok grovemoe
    hunyuan-dense hunyuan-moe internlm2 jais jamba jina-bert-v2 jina-bert-v3 lfm2 lfm2moe llada llada-moe llama llama4
    mamba mamba2 minicpm minicpm3 mpt nemotron nemotron_h neo-bert nomic-bert nomic-bert-moe olmo olmo2 olmoe openelm
    orion phi2 phi3 phimoe plamo plamo2 plm qwen qwen2 qwen2moe qwen2vl qwen3 qwen3moe refact rwkv6 rwkv6qwen2 rwkv7
    seed_oss smallthinker smollm3 stablelm starcoder starcoder2 t5 t5encoder wavtokenizer-dec xverse
"""
ARCHITECTURES_FOR_ALL_CARDS = frozenset(_ARCHITECTURES_OF_6800.split())


def conda_build_in(reference: str) -> CondaBuild | None:
    found = _REFERENCE.fullmatch(reference)
    if found is None:
        return None
    return CondaBuild(found["cuda"], found["number"] or "", needs_all_cards=bool(found["all_cards"]))


def searches_for(build: CondaBuild) -> list[dict[str, str]]:
    """Return what a node asks its mirror for, in order. It installs the newest result of the first search with any."""
    if build.number:
        return [{"version": f"=={build.number}", "cuda": build.cuda}]
    if build.needs_all_cards:
        return [{"version": f">{LAST_FOR_SOME_CARDS}", "cuda": build.cuda}, *searches_for(FOR_ALL_CARDS)]
    return [{"version": f">={FOR_ALL_CARDS.number}", "cuda": build.cuda}]


def newest_for(served_cuda: str) -> CondaBuild:
    """Return the choice for a driver. Some cards run the last one also with a driver that is older than it."""
    return next((each for each in NEWEST if accepts(f">={each.cuda}", served_cuda or "0")), NEWEST[-1])
