"""Encrypt and decrypt the values of secrets with ChaCha20-Poly1305 (decision 0046).

    key          held by                                   encrypts
    file key     every node, if `secrets_key_file` is set  values in the log and in assignments
    cluster key  log replicas, derived from the CA's key   values in the log, if there is no file key
    node key     one node, in trust/; sent to the leader   those values in that node's assignments
    member key   every node, derived from a gossip key     those values in the gateways' catalog

Plaintext leaves this module only through `SecretKeys.open`, `open_value` and `opened_by_member`.
"""

import os
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec.structs import replace

from gpulayer.model.access.trust import Authority, GossipKey, KeyRing
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.secret import CLUSTER_KEY_ID, AssignedSecret, Sealed, name_of, variable_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import SECRET_UNAVAILABLE
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.state.cluster import ClusterState

KEY_BYTES = 32
# Anyone with a backup can test guesses offline. 32 random hexadecimal digits are 128 bits.
KEY_CHARACTERS_MIN = 32
FILE_KEYS_MAX = 16
_NODE_KEY_ID = "node"
# Values are padded with NUL to a multiple of this, which hides the length of a password or token.
_BLOCK_BYTES = 128


class SecretKey(WithSecrets, frozen=True):
    secrets: ClassVar = ("key",)

    id: str
    key: bytes

    def seal(self, padded: bytes, nonce: bytes) -> Sealed:
        return Sealed(key_id=self.id, nonce=nonce, ciphertext=ChaCha20Poly1305(self.key).encrypt(nonce, padded, None))

    def open(self, sealed: Sealed) -> bytes | None:
        """Return the padded value, or None if it was not encrypted with this key."""
        try:
            return ChaCha20Poly1305(self.key).decrypt(sealed.nonce, sealed.ciphertext, None)
        except InvalidTag, ValueError:
            return None


def parse_key_file(text: str, path: str) -> tuple[SecretKey, ...]:
    """Parse one key per line. The first encrypts, and all decrypt. Raises InvalidRequest, without quoting the file."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not 1 <= len(lines) <= FILE_KEYS_MAX or any(len(line) < KEY_CHARACTERS_MIN or " " in line for line in lines):
        raise InvalidRequest(
            f"secrets_key_file: {path} must have 1 to {FILE_KEYS_MAX} lines, each a key of at least "
            f"{KEY_CHARACTERS_MIN} characters without spaces",
            hint="generate a key with: openssl rand -hex 32",
        )
    return tuple(SecretKey(_derived(line, "key id")[:4].hex(), _derived(line, "file key")) for line in lines)


def seal_value(value: str, state: ClusterState, file_keys: Sequence[SecretKey], node_name: str) -> Sealed:
    """Encrypt a value for the log, on the leader. Raises Refused."""
    stored = {each.versions[-1].value.key_id for own in state.secrets.values() for each in own.values()}
    if file_keys:
        key = file_keys[0]
    elif stored - {CLUSTER_KEY_ID}:
        raise Refused(
            f"the cluster's secrets are encrypted with a key file, but the leader {node_name} has none",
            hint=f"set secrets_key_file on {node_name} and restart its daemon, or remove those secrets first",
        )
    elif state.authority is None:
        raise Refused("this node has no cluster key, so it cannot store secrets", hint="start it with gpulayer up")
    else:
        key = _cluster_key(state.authority)
    data = value.encode()
    return key.seal(data + bytes(-len(data) % _BLOCK_BYTES), os.urandom(12))


def open_value(
    state: ClusterState, owner: str, name: str, file_keys: Sequence[SecretKey], node: str, pin: int | None = None
) -> str | None:
    """Decrypt a secret's current or pinned value, on the leader. Return None if there is none. Raises Refused."""
    if (secret := state.secrets.get(owner, {}).get(name)) is None:
        return None
    version = secret.versions[-1] if pin is None else secret.version_at(pin)
    return None if version is None else open_version(state, name, version.value, file_keys, node)


def open_version(state: ClusterState, name: str, value: Sealed, file_keys: Sequence[SecretKey], node: str) -> str:
    """Decrypt one version of a secret, on the leader. Raises Refused."""
    keys = (*file_keys, *([_cluster_key(state.authority)] if state.authority else []))
    if (padded := next((key.open(value) for key in keys if key.id == value.key_id), None)) is None:
        text = f"the leader {node} cannot decrypt secret {name}, because it lacks key {value.key_id}"
        raise Refused(text, hint=f"give {node} the same secrets_key_file as the other nodes, and restart its daemon")
    return padded.rstrip(b"\0").decode()


def sealed_for_node(secret: AssignedSecret, authority: Authority | None, node_key: bytes) -> AssignedSecret:
    """Encrypt a value with a node's key instead of the cluster key. Any other value is returned unchanged.

    The nonce is kept. It belongs to this one value, and an assignment that is sent again must compare equal.
    """
    if secret.value.key_id != CLUSTER_KEY_ID or authority is None or len(node_key) != KEY_BYTES:
        return secret
    if (padded := _cluster_key(authority).open(secret.value)) is None:
        return secret
    return replace(secret, value=SecretKey(_NODE_KEY_ID, node_key).seal(padded, secret.value.nonce))


def sealed_for_members(value: Sealed, authority: Authority | None, ring: KeyRing) -> Sealed:
    """Encrypt a value for every node instead of with the cluster key. The nonce is kept, as in `sealed_for_node`."""
    if value.key_id != CLUSTER_KEY_ID or authority is None or not ring.keys:
        return value
    padded = _cluster_key(authority).open(value)
    return value if padded is None else _member_key(ring.keys[0]).seal(padded, value.nonce)


def opened_by_member(value: Sealed, ring: KeyRing, file_keys: Sequence[SecretKey]) -> str | None:
    """Decrypt a result of `sealed_for_members`. Return None if this node lacks the key."""
    keys = (*file_keys, *map(_member_key, ring.keys))
    padded = next((key.open(value) for key in keys if key.id == value.key_id), None)
    return None if padded is None else padded.rstrip(b"\0").decode()


class Opened(NamedTuple):
    variables: dict[str, str]
    failure: Reason | None
    """Set if a variable is missing, in which case no run may start."""

    def __repr__(self) -> str:
        return f"Opened({sorted(self.variables)}, {self.failure})"


class SecretKeys:
    """The keys with which a node decrypts the secrets in its assignments."""

    def __init__(self, node_name: str = "", file_keys: Sequence[SecretKey] = ()) -> None:
        self._node_name = node_name
        self._file_keys = file_keys
        self.node_key = b""
        """Set before the first assignment is read. Empty on a private node."""

    def open(self, references: Sequence[str], secrets: Sequence[AssignedSecret]) -> Opened:
        """Return the variables that a job's references set."""
        keys = {key.id: key for key in (*self._file_keys, SecretKey(_NODE_KEY_ID, self.node_key))}
        values = {each.name: each.value for each in secrets}
        variables = {}
        failure = None
        for reference in references:
            value = values.get(name_of(reference))
            padded = keys[value.key_id].open(value) if value is not None and value.key_id in keys else None
            if padded is None:
                failure = self._failure(name_of(reference), value)
            else:
                variables[variable_of(reference)] = padded.rstrip(b"\0").decode()
        return Opened(variables, failure)

    def _failure(self, name: str, value: Sealed | None) -> Reason:
        node = self._node_name
        if value is None or value.key_id in (_NODE_KEY_ID, CLUSTER_KEY_ID):
            text = f"{node} has no usable value of secret {name}"
            hint = "the leader sends it again when the node reconnects; see gpulayer cluster status"
        else:
            text = f"{node} cannot decrypt secret {name}, because it lacks key {value.key_id}"
            hint = f"give {node} the same secrets_key_file as the other nodes, and restart its daemon"
        return SECRET_UNAVAILABLE.reason(text, hint=hint)


def with_secrets_key(new: Authority, old: Authority) -> Authority:
    """Return a CA that opens the secrets of the one that it replaces."""
    return replace(new, secrets_key=_cluster_key(old).key)


def _cluster_key(authority: Authority) -> SecretKey:
    return SecretKey(CLUSTER_KEY_ID, authority.secrets_key or _derived(authority.private_key_pem, "cluster key"))


def _member_key(gossip: GossipKey) -> SecretKey:
    return SecretKey(f"gossip-{gossip.id:08x}", _derived(gossip.secret.hex(), "member key"))


def _derived(material: str, purpose: str) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=f"gpulayer secrets: {purpose}".encode()).derive(material.encode())
