"""Create and verify the cluster's CA and node certificates, and build TLS contexts from them.

A node certificate is signed by the cluster's CA and names the node as `gpulayer://<cluster>/<node>`. Peers verify that
URI regardless of address; API clients verify the certificate's IP addresses and DNS names. A second URI records a log
position at which the node was a member (decision 0031). All keys are ECDSA P-256, and only TLS 1.3 is allowed.

Only `fetch_authority` uses the network. Admission is decided elsewhere.
"""

import re
import socket
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from ipaddress import ip_address
from typing import Any, NamedTuple, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.access.trust import Authority, GossipKey, KeyRing
from gpulayer.model.errors import InvalidRequest, PermissionDenied, Unreachable
from gpulayer.model.ids import NodeId

CERTIFICATE_DAYS = 365
# Renewing this early lets a node that was offline for as long return with a valid certificate.
RENEW_DAYS = CERTIFICATE_DAYS // 3
# The CA is never rotated, so it must outlive the cluster.
AUTHORITY_DAYS = 50 * 365
# Tolerates a verifier whose clock is behind.
BACKDATED = timedelta(days=1)
NAMES_MAX = 32
GOSSIP_SECRET_BYTES = 32
# More than a rotation ever needs at once.
RING_KEYS_MAX = 4
PEM_CHARS_MAX = 16 * 1024

_BEGIN = "-----BEGIN CERTIFICATE-----"
_IDENTITY = re.compile(r"gpulayer://([A-Za-z0-9._-]{1,64})/([A-Za-z0-9._-]{1,64})")
_MEMBER_AS_OF = re.compile(r"urn:gpulayer:member-as-of:([0-9]{1,20})\.([0-9]{1,20})\.([0-9]{1,20})")
_DNS_NAME = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]{0,62})(\.[A-Za-z0-9_]([A-Za-z0-9_-]{0,62}))*")


def rejoin_hint(node: str = "NAME") -> str:
    """Return the hint for a member without a valid certificate. `node` is its name or id."""
    return f"rejoin the node: run gpulayer token create --join --node {node} on another node to get the command"


class Identity(Struct, frozen=True):
    """The cluster and node that a certificate names."""

    cluster_id: str
    node: NodeId

    def __str__(self) -> str:
        return f"gpulayer://{self.cluster_id}/{self.node}"


class KeyPair(NamedTuple):
    private_pem: str
    public_pem: str

    def __repr__(self) -> str:
        return "KeyPair(…)"


class Contexts(Struct, frozen=True, kw_only=True):
    """The TLS contexts for peer links; rebuilt after a certificate renewal."""

    server: ssl.SSLContext
    client: ssl.SSLContext


# --- issuing ---


def new_authority(cluster_id: str, *, number: int = 0, at: datetime | None = None) -> Authority:
    """Create a CA. A `number` makes its name distinct. Raises InvalidRequest for an invalid cluster id."""
    _checked_identity(cluster_id, "n")
    key = ec.generate_private_key(ec.SECP256R1())
    title = f"gpulayer cluster {cluster_id}" + (f" {number}" if number else "")
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, title[:64])])
    since = (at or datetime.now(UTC)) - BACKDATED
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(since + BACKDATED + timedelta(days=AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return Authority(certificate_pem=_pem(certificate), private_key_pem=_private_pem(key))


def new_key_pair() -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    return KeyPair(private_pem=_private_pem(key), public_pem=_public_pem(key.public_key()))


def public_key_of(private_pem: str) -> str:
    """Return the PEM public key of a private key."""
    return _public_pem(_private_key(private_pem).public_key())


def issue(
    authority: Authority,
    node: NodeId,
    cluster_id: str,
    public_key_pem: str,
    names: Sequence[str],
    days: int = CERTIFICATE_DAYS,
    *,
    member_as_of: OrderStamp = BEFORE_ALL,
    at: datetime | None = None,
) -> str:
    """Issue a node certificate as PEM. Raises InvalidRequest for an invalid name or a key that is not P-256.

    `names` are the IP addresses and DNS names of the node's API. `member_as_of` is the stamp of a committed state in
    which the node is registered.
    """
    identity = _checked_identity(cluster_id, node)
    public_key = _public_key(public_key_pem)
    ca = read_certificate(authority.certificate_pem)
    ca_key = _private_key(authority.private_key_pem)
    since = (at or datetime.now(UTC)) - BACKDATED
    as_of = f"urn:gpulayer:member-as-of:{member_as_of.generation}.{member_as_of.term}.{member_as_of.index}"
    uris = map(x509.UniformResourceIdentifier, (str(identity), as_of))
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node)]))
        .issuer_name(ca.subject)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(since + BACKDATED + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(x509.SubjectAlternativeName([*uris, *map(_general_name, checked_names(names))]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(cast(ec.EllipticCurvePublicKey, ca.public_key())),
            critical=False,
        )
    )
    return _pem(builder.sign(ca_key, hashes.SHA256()))


def new_gossip_key(secret: bytes, installed_at_utc: float = 0.0) -> GossipKey:
    """Build a gossip key from 32 random bytes."""
    if len(secret) != GOSSIP_SECRET_BYTES:
        raise ValueError(f"a gossip key has {GOSSIP_SECRET_BYTES} bytes, not {len(secret)}")
    return GossipKey(
        id=int.from_bytes(sha256(secret).digest()[:4], "big"), secret=secret, installed_at_utc=installed_at_utc
    )


def is_usable(ring: KeyRing) -> bool:
    """Return whether the ring has a valid number of well-formed keys."""
    return 0 < len(ring.keys) <= RING_KEYS_MAX and all(
        len(key.secret) == GOSSIP_SECRET_BYTES and key.id == new_gossip_key(key.secret).id for key in ring.keys
    )


def checked_names(names: Sequence[str]) -> tuple[str, ...]:
    """Return the names normalized and without duplicates. Raises InvalidRequest."""
    found = dict.fromkeys(_checked_name(name) for name in names)
    if len(found) > NAMES_MAX:
        raise InvalidRequest(
            f"a certificate can have at most {NAMES_MAX} names, not {len(found)}", hint="use fewer --api-name options"
        )
    return tuple(found)


# --- inspection ---


def read_certificate(pem: str) -> x509.Certificate:
    """Parse the first certificate of a PEM text. Raises InvalidRequest."""
    try:
        return x509.load_pem_x509_certificate(pem[:PEM_CHARS_MAX].encode())
    except ValueError as error:
        raise InvalidRequest(f"not a certificate: {error}", hint="provide a certificate in PEM format") from error


def first_certificate(chain_pem: str) -> str:
    """Return the first certificate of a PEM chain. Raises InvalidRequest."""
    return _pem(read_certificate(chain_pem))


def certificates_in(pem: str) -> tuple[str, ...]:
    """Return each certificate of a PEM text. Raises InvalidRequest."""
    return tuple(first_certificate(_BEGIN + each) for each in pem.split(_BEGIN)[1:] or [""])


def pin(certificate_pem: str) -> str:
    """Return the certificate's `sha256:…` fingerprint, which identifies a CA."""
    return f"sha256:{read_certificate(certificate_pem).fingerprint(hashes.SHA256()).hex()}"


def identity_of(certificate: Mapping[str, Any] | str | bytes | x509.Certificate) -> Identity:
    """Return the identity in a `getpeercert()` result, PEM text or DER, without verifying the signature.

    Raises PermissionDenied if it is not a node certificate.
    """
    found = [match for uri in _uris(certificate) if (match := _IDENTITY.fullmatch(uri))]
    if len(found) != 1:
        raise PermissionDenied(
            "the certificate does not identify a gpulayer node",
            hint="check that the address is a gpulayer peer port",
            code="bad_certificate",
        )
    return Identity(found[0][1], NodeId(found[0][2]))


def member_as_of(certificate: Mapping[str, Any] | str) -> OrderStamp:
    """Return the certificate's `member_as_of` stamp, or BEFORE_ALL if it has none."""
    for uri in _uris(certificate):
        if match := _MEMBER_AS_OF.fullmatch(uri):
            return OrderStamp(*map(int, match.groups()))
    return BEFORE_ALL


def check_issued(certificate_pem: str, authorities_pem: str) -> str:
    """Return the CA that has signed the certificate. Raises PermissionDenied if none has."""
    for each in certificates_in(authorities_pem):
        with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            read_certificate(certificate_pem).verify_directly_issued_by(read_certificate(each))
            return each
    raise PermissionDenied(
        "the certificate was not issued by this cluster's CA", hint=rejoin_hint(), code="bad_certificate"
    )


def check_pair(certificate_pem: str, private_pem: str) -> None:
    """Raise PermissionDenied unless the private key matches the certificate."""
    certified = cast(ec.EllipticCurvePublicKey, read_certificate(certificate_pem).public_key())
    if _public_pem(certified) != _public_pem(_private_key(private_pem).public_key()):
        raise PermissionDenied("the key does not match the certificate", hint=rejoin_hint(), code="bad_certificate")


def names_of(certificate_pem: str) -> tuple[str, ...]:
    """Return the certificate's IP addresses and DNS names."""
    names = _alternative_names(read_certificate(certificate_pem))
    addresses = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return (*addresses, *names.get_values_for_type(x509.DNSName))


def days_left(certificate_pem: str, *, at: datetime | None = None) -> float:
    """Return the days until the certificate expires; negative if it has expired."""
    ends = read_certificate(certificate_pem).not_valid_after_utc
    return (ends - (at or datetime.now(UTC))).total_seconds() / 86400


def is_valid(certificate_pem: str, *, at: datetime | None = None) -> bool:
    certificate = read_certificate(certificate_pem)
    return certificate.not_valid_before_utc <= (at or datetime.now(UTC)) < certificate.not_valid_after_utc


def sign(private_pem: str, data: bytes) -> bytes:
    return _private_key(private_pem).sign(data, ec.ECDSA(hashes.SHA256()))


def check_signed(certificate_pem: str, data: bytes, signature: bytes) -> str:
    """Return the certificate's public key. Raises PermissionDenied unless its private key has signed the data."""
    key = cast(ec.EllipticCurvePublicKey, read_certificate(certificate_pem).public_key())
    try:
        key.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        raise PermissionDenied("the key does not match the certificate", hint=rejoin_hint()) from None
    return _public_pem(key)


def needs_renewal(certificate_pem: str, names: Sequence[str], *, at: datetime | None = None) -> bool:
    """Return whether the certificate is not valid yet, expires within RENEW_DAYS or lacks one of the names."""
    has_names = {*checked_names(names)} <= {*names_of(certificate_pem)}
    return not (has_names and is_valid(certificate_pem, at=at) and days_left(certificate_pem, at=at) >= RENEW_DAYS)


# --- TLS ---


def server_context(
    certificate_path: str, key_path: str, authority_pem: str, *, ask_for_client_certificate: bool
) -> ssl.SSLContext:
    """Build a server context whose chain ends with the CA, for clients that know only its pin.

    With `ask_for_client_certificate`, a presented certificate must be the CA's. The caller must handle clients without
    one, such as joining nodes.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Peer links are long-lived, so session tickets would only add a secret and an unsolicited write.
    context.num_tickets = 0
    context.load_cert_chain(certificate_path, key_path)
    if ask_for_client_certificate:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.load_verify_locations(cadata=authority_pem)
    return context


def client_context(authority_pem: str, *, check_names: bool) -> ssl.SSLContext:
    """Build a client context that trusts only this CA. Peers disable `check_names` and verify the node id instead."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = check_names
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(cadata=authority_pem)
    except ssl.SSLError as error:
        raise InvalidRequest(f"not a CA certificate: {error}", hint="provide a certificate in PEM format") from error
    return context


def join_context() -> ssl.SSLContext:
    """Build an unverified client context for inspecting a server's chain. Never send data through it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def presented_authority(connection: ssl.SSLSocket | ssl.SSLObject, pinned: str | None = None) -> str:
    """Return the CA certificate (PEM) in the server's chain, which must match `pinned` if that is given.

    This does not authenticate the server; a second connection that trusts only this CA does. Raises PermissionDenied
    (`wrong_authority`) if there is no such CA.
    """
    for der in reversed(connection.get_unverified_chain()):
        certificate = x509.load_der_x509_certificate(der)
        found = f"sha256:{sha256(der).hexdigest()}"
        if found == pinned or (pinned is None and certificate.issuer == certificate.subject):
            return _pem(certificate)
    raise PermissionDenied(
        "the server's certificate authority does not match the token"
        if pinned
        else "the server presented no certificate authority",
        hint="check that the address belongs to the token's cluster; if it does, the connection may be intercepted",
        code="wrong_authority",
    )


class Unresponsive(Unreachable):
    """A server accepted the connection, but did not respond in time."""


def fetch_authority(host: str, port: int, pinned: str | None, *, seconds: float) -> str:
    """Fetch the pinned CA certificate from a node. Blocks, and sends no data.

    Raises Unreachable or PermissionDenied (`wrong_authority`).
    """
    try:
        plain = socket.create_connection((host, port), timeout=seconds)
    except OSError as error:
        why = error.strerror or f"timed out after {seconds:g} s"
        raise Unreachable(
            f"cannot reach {host}:{port}: {why}", hint="check that a node is running at that address"
        ) from error
    try:
        with plain, join_context().wrap_socket(plain, do_handshake_on_connect=True) as connection:
            return presented_authority(connection, pinned)
    except ssl.SSLError as error:
        why = f"does not speak TLS ({error.reason or error})"
    except TimeoutError:
        text = f"the server at {host}:{port} did not respond within {seconds:g} s"
        raise Unresponsive(
            text, hint="check that this is a node's peer port, and that its host is not overloaded"
        ) from None
    except OSError as error:
        why = f"closed the connection: {error.strerror or error}"
    raise Unreachable(
        f"the server at {host}:{port} {why}", hint="check that this is a node's peer port (7451 by default)"
    )


# --- helpers ---


def _uris(certificate: Mapping[str, Any] | str | bytes | x509.Certificate) -> list[str]:
    if isinstance(certificate, Mapping):
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    try:
        if isinstance(certificate, bytes):
            certificate = x509.load_der_x509_certificate(certificate)
        elif isinstance(certificate, str):
            certificate = read_certificate(certificate)
        return _alternative_names(certificate).get_values_for_type(x509.UniformResourceIdentifier)
    except ValueError:
        return []


def _alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


def _checked_identity(cluster_id: str, node: str) -> Identity:
    identity = Identity(cluster_id, NodeId(node))
    if not _IDENTITY.fullmatch(str(identity)):
        raise InvalidRequest(
            f"invalid identity {identity!s:.200}", hint="use ids of 1 to 64 characters from A-Z, a-z, 0-9, . _ -"
        )
    return identity


def _checked_name(name: str) -> str:
    try:
        return str(ip_address(name))
    except ValueError:
        if not _DNS_NAME.fullmatch(name.removeprefix("*.")):
            raise InvalidRequest(
                f"{name!r:.300} is neither an IP address nor a DNS name", hint="omit the port and any brackets"
            ) from None
        return name.lower()


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _public_key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = load_pem_public_key(pem[:PEM_CHARS_MAX].encode())
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidRequest("not a public key", hint="provide an ECDSA key in PEM format") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise InvalidRequest("the public key is not ECDSA on P-256", hint="generate a key on curve P-256 (prime256v1)")
    return key


def _private_key(pem: str) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(pem[:PEM_CHARS_MAX].encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        # Omit the cause's message, which might quote the key.
        raise InvalidRequest("not a private key", hint="provide an ECDSA key in PEM format") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidRequest("the private key is not ECDSA", hint="generate a key on curve P-256 (prime256v1)")
    return key


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


def _private_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _public_pem(key: ec.EllipticCurvePublicKey) -> str:
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
