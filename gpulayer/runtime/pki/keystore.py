"""Store a node's keys and certificates in `trust/` in its data directory, readable only by its user.

    node.key      the private key; generated here and never sent
    joining.key   the private key while the node is joining
    ca.pem        the cluster's CA certificate
    keyring.cbor  the last received gossip keys
    secrets.key   encrypts the secrets in this node's assignments; sent only to the leader
    node.pem      the node's certificate, then the CA's; written last, so it implies the other files

All methods block. They are called at startup, and after a certificate renewal or key rotation.
"""

import errno
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from ssl import SSLContext, SSLError
from typing import ClassVar

import structlog

from gpulayer.files.atomic import atomic_write, sync_directory
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.errors import GpulayerError, Refused, StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.model.redaction import WithSecrets
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.secret_keys import KEY_BYTES
from gpulayer.runtime.pki.x509 import Contexts, Identity, KeyPair, rejoin_hint
from gpulayer.wire.codec import DecodeError, decode, encode

log = structlog.get_logger()

NAME = "trust"
# Far larger than any of the files.
FILE_BYTES_MAX = 64 * 1024
FORMER_PINS_MAX = 500


class Trust(WithSecrets, frozen=True, kw_only=True):
    """Verified credentials: the key matches the certificate, which the CA issued to this node."""

    secrets: ClassVar = ("private_key_pem",)

    identity: Identity
    ca_certificate_pem: str
    """Two certificates while the CA is being replaced."""
    issuer_pem: str
    certificate_pem: str
    private_key_pem: str
    key_ring: KeyRing


class TrustFiles:
    """The files in `trust/`. The caller holds the data directory's lock."""

    def __init__(self, data_dir: Path) -> None:
        self.directory = data_dir / NAME
        self.certificate_path = self.directory / "node.pem"
        self.key_path = self.directory / "node.key"
        self.joining_key_path = self.directory / "joining.key"
        self.ca_path = self.directory / "ca.pem"
        self.former_pins_path = self.directory / "former-ca.pins"
        self.key_ring_path = self.directory / "keyring.cbor"
        self.secrets_key_path = self.directory / "secrets.key"

    @property
    def exist(self) -> bool:
        """Whether this node has joined a cluster."""
        return self.certificate_path.exists()

    def read(self, node: NodeId) -> Trust:
        """Read and verify the credentials, whatever the dates of the certificate.

        Raises StorageFailed (`trust_damaged`) for a missing, unreadable or inconsistent file, and Refused for a
        certificate that is another node's (`foreign_certificate`).
        """
        self._close_to_others()
        chain = self._text(self.certificate_path)
        ca_pem = self._text(self.ca_path)
        private_pem = self._text(self.key_path)
        ring_bytes = self._bytes(self.key_ring_path)
        try:
            certificate_pem = x509.first_certificate(chain)
            x509.check_pair(certificate_pem, private_pem)
            issuer_pem = x509.check_issued(certificate_pem, ca_pem)
            identity = x509.identity_of(certificate_pem)
            ring: KeyRing = decode(KeyRing, ring_bytes, bytes_max=FILE_BYTES_MAX)
        except GpulayerError as error:
            raise self._damaged(error.message) from error
        except DecodeError as error:
            raise self._damaged(f"{self.key_ring_path.name}: {error}") from error
        if identity.node != node:
            raise Refused(
                f"the certificate in {self.directory} belongs to node {identity.node}, but this is node {node}",
                hint=rejoin_hint(node),
                code="foreign_certificate",
            )
        return Trust(
            identity=identity,
            ca_certificate_pem=ca_pem,
            issuer_pem=issuer_pem,
            certificate_pem=certificate_pem,
            private_key_pem=private_pem,
            key_ring=ring,
        )

    def write(self, *, certificate_pem: str, private_key_pem: str, ca_certificate_pem: str, key_ring: KeyRing) -> None:
        """Durably store the credentials. An interrupted write leaves a non-member, never a partial set of keys.

        Raises PermissionDenied, without writing, if the key and certificates do not match, and StorageFailed.
        """
        x509.check_pair(certificate_pem, private_key_pem)
        issuer_pem = x509.check_issued(certificate_pem, ca_certificate_pem)
        try:
            self._make_directory()
            self.certificate_path.unlink(missing_ok=True)
            atomic_write(self.key_path, private_key_pem.encode())
            atomic_write(self.ca_path, ca_certificate_pem.encode())
            atomic_write(self.key_ring_path, encode(key_ring))
            atomic_write(self.certificate_path, (certificate_pem + issuer_pem).encode())
        except OSError as error:
            raise self._cannot("write", error) from error

    def joining_key(self) -> KeyPair:
        """Return a durable key pair that stays the same until `has_joined`. Raises StorageFailed.

        A node that crashes after being admitted retries with the same key, and so does not use its token twice.
        """
        try:
            private_pem = self.joining_key_path.read_text("ascii")
            return KeyPair(private_pem=private_pem, public_pem=x509.public_key_of(private_pem))
        except FileNotFoundError:
            pass
        except (OSError, ValueError, GpulayerError) as error:
            log.warning("trust.joining_key_unreadable", path=str(self.joining_key_path), reason=str(error))
        keys = x509.new_key_pair()
        try:
            self._make_directory()
            atomic_write(self.joining_key_path, keys.private_pem.encode())
        except OSError as error:
            raise self._cannot("write", error) from error
        return keys

    def secrets_key(self) -> bytes:
        """Return the key for the secrets in this node's assignments, and create it if it is missing or damaged.

        If it cannot be stored, it lasts for this daemon run (P10), and the next one needs the leader to start a run.
        """
        with suppress(StorageFailed):
            if len(key := self._bytes(self.secrets_key_path)) == KEY_BYTES:
                return key
        key = os.urandom(KEY_BYTES)
        try:
            atomic_write(self.secrets_key_path, key)
        except OSError as error:
            log.warning("trust.secrets_key_not_stored", path=str(self.secrets_key_path), reason=error.strerror)
        return key

    def has_joined(self) -> None:
        """Delete the joining key, so that a later join uses a new one. Raises OSError."""
        self.joining_key_path.unlink(missing_ok=True)

    def replace_certificate(self, certificate_pem: str) -> None:
        """Store a renewed certificate. Raises PermissionDenied if the key or CA differs, and StorageFailed."""
        ca_pem = self._text(self.ca_path)
        x509.check_pair(certificate_pem, self._text(self.key_path))
        issuer_pem = x509.check_issued(certificate_pem, ca_pem)
        try:
            atomic_write(self.certificate_path, (certificate_pem + issuer_pem).encode())
        except OSError as error:
            raise self._cannot("write", error) from error

    def replace_authorities(self, pems: Sequence[str]) -> None:
        """Store the CAs to trust. Raises PermissionDenied if none has issued the certificate, and StorageFailed."""
        x509.check_issued(self._text(self.certificate_path), "".join(pems))
        try:
            atomic_write(self.former_pins_path, "\n".join(self.pins()[-FORMER_PINS_MAX:]).encode())
            atomic_write(self.ca_path, "".join(pems).encode())
        except OSError as error:
            raise self._cannot("write", error) from error

    def pins(self) -> list[str]:
        """Return the pins of this cluster's former and current CAs, one of which is in its join tokens."""
        former = self._text(self.former_pins_path).split() if self.former_pins_path.exists() else []
        return list(dict.fromkeys([*former, *map(x509.pin, x509.certificates_in(self._text(self.ca_path)))]))

    def public_key_pem(self) -> str:
        """Return the node's public key. Raises StorageFailed."""
        return x509.public_key_of(self._text(self.key_path))

    def remove(self) -> None:
        """Delete all credentials. Raises OSError."""
        for path in (self.certificate_path, self.key_path, self.joining_key_path, self.key_ring_path, self.ca_path):
            path.unlink(missing_ok=True)
        self.secrets_key_path.unlink(missing_ok=True)
        self.former_pins_path.unlink(missing_ok=True)

    def write_key_ring(self, ring: KeyRing) -> None:
        """Durably store the gossip keys. Raises StorageFailed."""
        try:
            atomic_write(self.key_ring_path, encode(ring))
        except OSError as error:
            raise self._cannot("write", error) from error

    def contexts(self) -> Contexts:
        """Build the TLS contexts for peer links from the current files. Raises StorageFailed."""
        client = x509.client_context(self._text(self.ca_path), check_names=False)
        try:
            client.load_cert_chain(self.certificate_path, self.key_path)
        except (OSError, SSLError) as error:
            raise self._damaged(f"{self.certificate_path.name} and {self.key_path.name}: {error}") from error
        return Contexts(server=self.server_context(ask_for_client_certificate=True), client=client)

    def server_context(self, *, ask_for_client_certificate: bool) -> SSLContext:
        """Build a server context from the current files; see `x509.server_context`. Raises StorageFailed."""
        try:
            return x509.server_context(
                str(self.certificate_path),
                str(self.key_path),
                self._text(self.ca_path),
                ask_for_client_certificate=ask_for_client_certificate,
            )
        except (OSError, SSLError) as error:
            raise self._damaged(f"{self.certificate_path.name} and {self.key_path.name}: {error}") from error

    def _make_directory(self) -> None:
        self.directory.mkdir(mode=0o700, exist_ok=True)
        self.directory.chmod(0o700)
        sync_directory(self.directory.parent)

    def _close_to_others(self) -> None:
        """Restore private permissions, which a copy or a restore may have lost."""
        for path, mode in ((self.directory, 0o700), (self.key_path, 0o600), (self.key_ring_path, 0o600)):
            with suppress(OSError):
                if stat.S_IMODE(os.stat(path).st_mode) & 0o077:
                    os.chmod(path, mode)
                    log.warning(
                        "trust.was_open",
                        path=str(path),
                        hint="other users of this host may have read it; if that is a risk, rejoin with a new key",
                    )

    def _text(self, path: Path) -> str:
        try:
            return self._bytes(path).decode("ascii")
        except UnicodeDecodeError:
            raise self._damaged(f"{path.name} is not PEM text") from None

    def _bytes(self, path: Path) -> bytes:
        try:
            with open(path, "rb") as file:
                return file.read(FILE_BYTES_MAX)
        except FileNotFoundError:
            raise self._damaged(f"{path.name} is missing") from None
        except OSError as error:
            raise self._cannot("read", error) from error

    def _damaged(self, what: str) -> StorageFailed:
        return StorageFailed(
            f"{self.directory} is damaged: {what}",
            hint=f"on a single-node cluster, move this directory away to have it recreated; otherwise {rejoin_hint()}",
            code="trust_damaged",
        )

    def _cannot(self, act: str, error: OSError) -> StorageFailed:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        return StorageFailed(
            f"cannot {act} {error.filename or self.directory}: {error.strerror or error}",
            hint="free up disk space" if is_full else "check that this user can read and write there",
            code="disk_full" if is_full else None,
        )
