"""Match the short names that people give GPUs, such as a100, with the names that drivers report. Pure."""

import re
from itertools import pairwise

# Sites put these in a type, and drivers do not always report them.
_BRANDS = ("nvidia", "tesla", "geforce", "quadro", "amd", "instinct")
_BOUNDARY = "[!a-z0-9]"


def gpu_patterns(name: str) -> tuple[str, ...]:
    """Return the patterns that match a site's type of GPU as whole words in the driver's name of a model.

    So `a100` matches NVIDIA A100-SXM4-80GB and `rtx3090` matches GeForce RTX 3090, but `a10` matches neither.
    """
    words = [
        word for word in re.split(r"[ _.-]+|(?<=[rg]tx)(?=[0-9a])|(?<=[0-9])(?=ti|super|ada)", name.lower()) if word
    ]
    words = [word for word in words if word not in _BRANDS] or words or [name]
    core = words[0]
    for before, word in pairwise(words):
        # Other words may lie between, as in a100_80gb. But RTX 6000 is not RTX A6000.
        gap = _BOUNDARY if before in ("rtx", "gtx") else f"{_BOUNDARY}*"
        memory = re.fullmatch(r"([0-9]{2,3})(gb?)?", word)
        core += gap + (f"{memory[1]}gb" if memory else word)
    whole = [f"{start}{core}{end}" for start in ("", f"*{_BOUNDARY}") for end in ("", f"{_BOUNDARY}*")]
    # A model that is declared in a node's configuration may be spelt as the site spells it.
    return tuple(dict.fromkeys([*whole, name.lower()]))
