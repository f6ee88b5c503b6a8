"""Derive proofs from a join secret, a long-lived secret that all hosts of a cluster share.

The secret is never sent. Each proof is an HMAC that names its purpose and covers a value that the verifier chose or can
check, so that it is useless to another cluster, node or exchange.
"""

import hmac
import json
from typing import ClassVar, Literal

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.redaction import WithSecrets
from gpulayer.wire.peer.messages import JoinRequest

# Anyone who obtains a proof can test guesses offline. 32 random hexadecimal digits are 128 bits.
CHARACTERS_MIN = 32


class JoinSecret(WithSecrets, frozen=True):
    secrets: ClassVar = ("key",)

    key: bytes

    def join_proof(self, side: Literal["request", "response"], pin: str, request: JoinRequest) -> str:
        """Prove the secret in a join of the cluster whose CA has the fingerprint `pin`."""
        return self._proof(side, pin, request.node, request.name, request.public_key_pem)

    def waiting_proof(self, challenge: bytes, name: str) -> str:
        """Prove that the node with this name belongs to no cluster, in response to a random challenge."""
        return self._proof("waiting", challenge.hex(), name)

    def _proof(self, *parts: str) -> str:
        return hmac.digest(self.key, json.dumps(["gpulayer", *parts]).encode(), "sha256").hex()


def is_same_proof(received: str, expected: str) -> bool:
    return hmac.compare_digest(received.encode(), expected.encode())


def parse_join_secret(text: str, path: str) -> JoinSecret:
    """Parse the content of a secret file. Raises InvalidRequest, without quoting it."""
    if len(text := text.strip()) < CHARACTERS_MIN:
        raise InvalidRequest(
            f"the join secret in {path} has {len(text)} characters, but needs at least {CHARACTERS_MIN}",
            hint="generate one with: openssl rand -hex 32",
        )
    return JoinSecret(text.encode())
