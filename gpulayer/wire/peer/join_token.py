"""Format and parse join tokens, `gpj_<secret>.<pin>`.

The secret admits a node; the Raft log stores only its digest. The pin is the SHA-256 of the cluster's CA certificate,
which the joining node verifies before it sends the secret.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import sha256
from typing import ClassVar

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.redaction import WithSecrets

SECRET_BYTES = 32
# 32 bytes are 43 base64url characters, the last of which carries four bits.
_TOKEN = re.compile(r"gpj_([A-Za-z0-9_-]{43})\.([A-Za-z0-9_-]{43})", re.ASCII)
_PIN = re.compile(r"sha256:([0-9a-f]{64})", re.ASCII)


class JoinTokenText(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("secret",)

    secret: bytes
    """32 random bytes."""
    pin: str
    """`sha256:` and the hex digest of the CA's DER certificate."""

    def __post_init__(self) -> None:
        assert len(self.secret) == SECRET_BYTES, f"a secret of {len(self.secret)} bytes"
        assert _PIN.fullmatch(self.pin), f"invalid pin {self.pin!r}"

    @property
    def text(self) -> str:
        """The token as given to users. Never log it."""
        return f"gpj_{_letters(self.secret)}.{_letters(bytes.fromhex(self.pin.removeprefix('sha256:')))}"

    @property
    def digest(self) -> str:
        """The hex SHA-256 of the secret, as stored in the Raft log."""
        return sha256(self.secret).hexdigest()


def parse_join_token(text: str) -> JoinTokenText:
    """Parse a token. Raises InvalidRequest, without quoting the text."""
    match = _TOKEN.fullmatch(text)
    if match is not None:
        secret, pin = (urlsafe_b64decode(part + "=") for part in match.groups())
        token = JoinTokenText(secret=secret, pin=f"sha256:{pin.hex()}")
        if token.text == text:  # accept only the canonical encoding
            return token
    raise InvalidRequest("invalid join token", hint="use the gpj_….… token that gpulayer token create --join prints")


def _letters(data: bytes) -> str:
    return urlsafe_b64encode(data).decode("ascii").rstrip("=")
