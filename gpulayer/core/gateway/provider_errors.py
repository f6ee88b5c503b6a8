"""Read the cause from a model server's error. Pure.

An error's message may quote the prompt or the key. So a cause is only the error's code, or a phrase from the list here.
"""

import re
from typing import Any, Final

import msgspec

# These come with the status 400. Only a message's start counts, because its rest may repeat the caller's text.
_ACCOUNT_MESSAGES: Final = (
    "Your credit balance is too low",  # Anthropic
    "You have reached your specified API usage limits",
    "You have reached your specified workspace API usage limits",
    "API key not valid",  # Gemini
    "API key expired",
    "Please pass a valid API key",
    "Incorrect API key provided",  # xAI
)
_ACCOUNT_CODES: Final = (
    "insufficient_quota",  # OpenAI
    "billing_hard_limit_reached",
    "credit_balance_exhausted",
    "invalid_api_key",
    "blocked_api_access",  # Groq
    "organization_restricted",
    "Arrearage",  # Alibaba
    "budget_exceeded",  # LiteLLM
)
# The gateway sends no precondition, so 412 can only be about the account.
_ACCOUNT_STATUSES: Final = (401, 402, 403, 407, 412)
_CODE: Final = re.compile(r"[A-Za-z_]{1,48}")

TOO_LONG: Final = "the request exceeds the model's context"
_TOO_LONG_CODES: Final = ("context_length_exceeded", "exceed_context_size_error")  # OpenAI, llama.cpp
# Each matches a message's start. Its group is the context's length.
_TOO_LONG_MESSAGES: Final = (
    r"This (?:model|endpoint)'s maximum context length is (\d{1,9})",  # vLLM, OpenAI, OpenRouter
    r"'max_tokens' or 'max_completion_tokens' is too large: \d+\. This model's maximum context length is (\d{1,9})",
    r"The (?:decoder )?prompt \(length \d+\) is longer than the maximum model length of (\d{1,9})",
    r"The input \(\d+ tokens\) is longer than the model's context length \((\d{1,9})",  # SGLang
    r"Requested token count exceeds the model's maximum context length of (\d{1,9})",
    r"prompt is too long: \d+ tokens > (\d{1,9})",  # Anthropic
    r"The input token count (?:\(\d+\) )?exceeds the maximum number of tokens allowed \(?(\d{1,9})",  # Gemini
)

FLAGGED: Final = "a content filter flagged the prompt"
_FLAGGED_CODES: Final = ("content_filter", "content_policy_violation")
# xAI and OpenRouter.
_FLAGGED_MESSAGE: Final = re.compile(r"Content violates usage guidelines|(?:\S+|Your chosen model) requires moderation")


def cause_in(body: bytes) -> str:
    """Return the cause of an error in a JSON body or event, or "" if it names none."""
    error = _error_in(body)
    message = text if isinstance(text := error.get("message"), str) else ""
    for phrase in _ACCOUNT_MESSAGES:
        if message.startswith(phrase):
            return phrase
    for pattern in _TOO_LONG_MESSAGES:
        if found := re.match(pattern, message):
            return f"{TOO_LONG} of {found[1]} tokens"
    codes = [error.get(name) for name in ("code", "status", "type")]
    if any(code in _TOO_LONG_CODES for code in codes):
        length = error.get("n_ctx")
        return f"{TOO_LONG} of {length} tokens" if isinstance(length, int) and 0 < length < 10**9 else TOO_LONG
    quotes_flagged_input = isinstance(metadata := error.get("metadata"), dict) and "flagged_input" in metadata
    if quotes_flagged_input or _FLAGGED_MESSAGE.match(message) or any(code in _FLAGGED_CODES for code in codes):
        return FLAGGED
    return next((code for code in codes if isinstance(code, str) and _CODE.fullmatch(code)), "")


def refuses_account(status: int, cause: str) -> bool:
    """Return whether an error is about the server's key or its account, and not about the request."""
    if status == 400:
        return cause in _ACCOUNT_MESSAGES or cause in _ACCOUNT_CODES
    return status in _ACCOUNT_STATUSES and (status, cause) != (403, FLAGGED)


def with_cause(text: str, cause: str) -> str:
    return f"{text} ({cause})" if cause else text


def _error_in(body: bytes) -> dict[str, Any]:
    try:
        found = msgspec.json.decode(body)
    except msgspec.DecodeError, ValueError, RecursionError:
        return {}
    if isinstance(found, list) and found:  # Gemini
        found = found[0]
    for wrapper in ("response", "error"):
        if isinstance(found, dict) and found.get(wrapper):
            found = found[wrapper]
    return found if isinstance(found, dict) else {"message": found}
