"""Hide from the parser the job options that a command line does not name.

cyclopts analyses every option of a command at each start, and `submit` has a hundred.
"""

import inspect
from collections.abc import Callable, Sequence
from functools import wraps
from itertools import takewhile
from typing import Any

from gpulayer.cli.argv import GLOBALS


def with_named_options(command: Callable[..., Any], tokens: Sequence[str]) -> Callable[..., Any]:
    """Return a command that parses `tokens` as `command` does. The parser passes no option that was omitted."""
    signature = inspect.signature(command)
    options = {f"--{name.replace('_', '-')}": each for name, each in signature.parameters.items()}
    own_tokens = takewhile(lambda token: token != "--", tokens)
    named = {token.partition("=")[0] for token in own_tokens if token.startswith("-")}
    if not named <= {*options, *GLOBALS}:
        return command  # the hint for a mistyped option needs them all

    @wraps(command)
    def narrowed(*arguments: Any, **keywords: Any) -> Any:
        return command(*arguments, **keywords)

    # Only job options are missing from the function's code: job_options.py adds them to its signature.
    kept = [each for option, each in options.items() if option in named or each.name in command.__code__.co_varnames]
    narrowed.__signature__ = signature.replace(parameters=kept)  # type: ignore[attr-defined]
    narrowed.__annotations__ = {each.name: each.annotation for each in kept}
    return narrowed
