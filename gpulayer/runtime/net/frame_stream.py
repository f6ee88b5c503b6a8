"""Open, read, write and close one framed TLS connection between two daemons.

handshake.py authenticates the peer, and peer_links.py manages the set of connections.
"""

import errno
import os
import select
import socket
import ssl
from collections.abc import Sequence
from typing import Any, Literal

import trio
from msgspec import Struct

from gpulayer.core.orders.messages import BEFORE_ALL
from gpulayer.model.errors import PermissionDenied, Unreachable
from gpulayer.model.nodes.address import Address
from gpulayer.runtime.net.channels import PAUSE_SECONDS_MAX, PeerChannel
from gpulayer.runtime.net.tls import BlockingTls, Tls
from gpulayer.runtime.pki.x509 import Identity, identity_of, member_as_of
from gpulayer.shim import linux
from gpulayer.wire.codec import DecodeError
from gpulayer.wire.peer.frames import FrameReader, encode_frame
from gpulayer.wire.peer.messages import Goodbye, Hello, PeerFrame

type Why = Literal["refused", "timeout", "closed", "failed", "goodbye"]

RECEIVE_BYTES = 64 * 1024
# A connection to a dead host fails within 14 s when idle, or within the write timeout when sending.
KEEPALIVE_IDLE_SECONDS, KEEPALIVE_INTERVAL_SECONDS, KEEPALIVE_PROBES = 5, 3, 3
# The delay before the next address is tried in parallel (RFC 8305 §5).
STAGGER_SECONDS = 0.25
GOODBYE_SECONDS = 1.0
ALERT_SECONDS = 0.5

_TIMEOUT_ERRORS = (errno.ETIMEDOUT, errno.EHOSTUNREACH)
_CLOSED_ERRORS = (errno.ECONNRESET, errno.EPIPE, errno.ECONNABORTED)


class LinkEnded(Unreachable):
    """A connection ended. `why` is as in LinkDown, `code` names the fault, and `is_ours` that we detected it."""

    def __init__(
        self, why: Why, message: str, *, hint: str = "", code: str | None = None, is_ours: bool = False
    ) -> None:
        super().__init__(message, hint=hint, code=code)
        self.why = why
        self.is_ours = is_ours


class Limits(Struct, frozen=True, kw_only=True):
    """Timeouts and capacity limits of peer connections."""

    connect_seconds: float = 3.0
    connect_urgent_seconds: float = 1.0
    hello_seconds: float = 3.0
    """Covers the TLS handshake and both hellos."""
    header_seconds: float = 1.0
    """From the end of the TLS handshake to the header of the first frame."""
    write_seconds: float = 10.0
    """A peer that reads nothing for this long is disconnected."""
    idle_seconds: float = 60.0
    opened_max: int = 64
    handshakes_max: int = 8
    handshakes_per_source_max: int = 4
    arrivals_max: int = 256
    """Accepted connections that have not finished their hello, including those queued for a handshake."""
    bulk_per_peer_max: int = 64
    bulk_max: int = 512
    joins_max: int = 8
    join_request_seconds: float = 5.0
    join_answer_seconds: float = 30.0
    outbox_frames: int = 256
    outbox_bytes: int = 2 * 1024 * 1024
    outbox_kept_frames: int = 1024
    outbox_kept_bytes: int = 16 * 1024 * 1024


class FrameStream:
    """An established TLS connection. One task may send while another receives.

    `identity` comes from the peer's certificate, and is None for a joining node, which has none.
    """

    def __init__(self, tls: Tls, remote: Address, *, write_seconds: float) -> None:
        self.remote = remote
        self.identity: Identity | None = None
        self.member_as_of = BEFORE_ALL
        """From the peer's certificate."""
        self.hello: Hello | None = None
        """The peer's hello."""
        self.reader = FrameReader()
        self.bytes_in = self.bytes_out = 0
        self._tls = tls
        self._write_seconds = write_seconds
        self._sending = trio.Lock()
        self._is_broken = False
        """Nothing more can be sent."""
        self._got_goodbye = False
        """The peer sends nothing more, but reads until this side closes."""

    async def receive_frame(self) -> PeerFrame:
        """Return the next frame. Raises LinkEnded: `goodbye`, `closed` without a goodbye, or `failed` on bad data."""
        while True:
            try:
                frame = self.reader.next_frame()
            except DecodeError as error:
                raise LinkEnded(
                    "failed", f"{self.remote} sent an invalid frame: {error}", code="bad_frame", is_ours=True
                ) from error
            if frame is not None:
                if isinstance(frame, Goodbye):
                    self._got_goodbye = True
                    raise LinkEnded("goodbye", frame.message or frame.code, hint=frame.hint, code=frame.code)
                return frame
            await self._receive_more()

    async def receive_header(self) -> None:
        """Wait for the length prefix of the next frame. Raises LinkEnded."""
        while not self.reader.has_header:
            await self._receive_more()

    async def send_frame(self, frame: PeerFrame) -> None:
        """Send a frame. Raises LinkEnded on failure or timeout, and EncodeError."""
        await self.send_encoded(encode_frame(frame))

    async def send_encoded(self, data: bytes) -> None:
        """Send whole frames from `encode_frame`. Yields to other tasks only if it has to wait."""
        if self._sending.locked():
            await self._sending.acquire()
        else:
            self._sending.acquire_nowait()
        try:
            self._write(data)
            if self._tls.has_unsent:
                await self._flush()
        finally:
            self._sending.release()

    def send_nowait(self, frame: PeerFrame) -> bool:
        """Send a frame without blocking. Return False, without sending, if another send is in progress.

        Any part that does not fit in the socket is sent by `flush` or the next send. Raises LinkEnded or EncodeError.
        """
        if self._sending.locked() or self._tls.has_unsent:
            return False
        self._write(encode_frame(frame))
        return True

    @property
    def has_unsent(self) -> bool:
        return self._tls.has_unsent

    async def flush(self) -> None:
        """Send the remainder of a `send_nowait`. Raises LinkEnded."""
        if self._tls.has_unsent:
            await self.send_encoded(b"")

    def _write(self, data: bytes) -> None:
        if self._is_broken:
            raise LinkEnded("closed", f"the link to {self.remote} is closed")
        try:
            self._tls.write(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._is_broken = True
            raise _ended(error, self.remote) from error
        self.bytes_out += len(data)

    async def _flush(self) -> None:
        is_sent = False
        try:
            with trio.move_on_after(self._write_seconds):
                await self._tls.flush()
                is_sent = True
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise _ended(error, self.remote) from error
        finally:
            # A partly sent frame corrupts the stream, whatever interrupted it.
            self._is_broken = self._is_broken or not is_sent
        if not is_sent:
            raise LinkEnded("timeout", f"{self.remote} has read nothing for {self._write_seconds:g} s")

    def set_write_timeout(self, write_seconds: float) -> None:
        """Set the write timeout: longer if the reader may legitimately pause, shorter if reconnecting is cheap."""
        self._write_seconds = write_seconds
        self._tls.plain.setsockopt(socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, int(write_seconds * 1000))

    @property
    def is_fresh(self) -> bool:
        """Whether a pooled stream can be reused: it is open and has received no unexpected data."""
        if self._is_broken or self._got_goodbye or self.reader.buffered_bytes:
            return False
        poll = select.poll()
        poll.register(self._tls.plain.socket.fileno(), select.POLLIN)
        return not poll.poll(0)

    async def aclose(self, goodbye: Goodbye | None = None) -> None:
        """Send a goodbye if the peer is still reading, then close. Idempotent."""
        try:
            if not (self._is_broken or self._got_goodbye):
                with trio.move_on_after(GOODBYE_SECONDS, shield=True):
                    await self.send_frame(goodbye or Goodbye())
                    await self._tls.plain.send_eof()
                    # Wait for the peer to close: closing with unread data resets the connection and loses the goodbye.
                    while await self._tls.receive_some(RECEIVE_BYTES):
                        pass
        except LinkEnded, trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError:
            pass
        finally:
            self.close()

    def blocking(self, timeout_seconds: float) -> BlockingTls:
        """Hand the connection to a thread, right after the hellos. It carries no more frames."""
        self.set_write_timeout(timeout_seconds)
        self._is_broken = True
        return self._tls.blocking(timeout_seconds)

    def channel(self) -> PeerChannel:
        """Hand the connection to a sending and a receiving thread. It carries no more frames. Raises OSError."""
        self.set_write_timeout(PAUSE_SECONDS_MAX)
        self._is_broken = True
        return PeerChannel(self._tls.shared(), self.reader.rest())

    def close(self) -> None:
        """Close immediately, without a goodbye."""
        self._is_broken = True
        self._tls.plain.socket.close()

    async def _receive_more(self) -> None:
        try:
            data = await self._tls.receive_some(RECEIVE_BYTES)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._is_broken = True
            raise _ended(error, self.remote) from error
        if not data:
            self._is_broken = True
            raise LinkEnded("closed", f"{self.remote} closed the link without a goodbye")
        self.bytes_in += len(data)
        self.reader.feed(data)


# --- connecting ---


async def secure(
    plain: trio.SocketStream,
    context: ssl.SSLContext,
    remote: Address,
    *,
    server_side: bool,
    write_seconds: float,
    server_hostname: str | None = None,
) -> FrameStream:
    """Perform the TLS handshake and read the peer's identity. Raises LinkEnded. The caller sets the timeout."""
    _prepare(plain, write_seconds)
    tls = Tls(plain, context, server_side=server_side, server_hostname=server_hostname)
    try:
        await tls.do_handshake()
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        with trio.move_on_after(ALERT_SECONDS, shield=True):
            await _send_alert(tls)
        plain.socket.close()
        raise _ended(error, remote, is_handshake=True) from error
    except BaseException:
        plain.socket.close()
        raise
    stream = FrameStream(tls, remote, write_seconds=write_seconds)
    shown: dict[str, Any] = tls.certificate
    if shown:
        try:
            stream.identity, stream.member_as_of = identity_of(shown), member_as_of(shown)
        except PermissionDenied as error:
            stream.close()
            raise LinkEnded(
                "failed", f"{remote}: {error.message}", hint=error.hint, code=error.code, is_ours=True
            ) from error
    return stream


async def _send_alert(tls: Tls) -> None:
    """Send the TLS alert of a failed handshake, so that the peer learns the cause."""
    try:
        await tls.flush()
        await tls.plain.send_eof()
        # Closing with unread data would reset the connection and could lose the alert.
        while await tls.plain.receive_some(RECEIVE_BYTES):
            pass
    except trio.BrokenResourceError, trio.ClosedResourceError:
        pass


async def connect(addresses: Sequence[Address], *, seconds: float) -> tuple[trio.SocketStream, Address]:
    """Connect to the first address that accepts, trying them at staggered times.

    Raises LinkEnded, with `refused` only if an address refused and none timed out. An address that every host has, such
    as a bridge's, is refused by this host regardless of the peer's state.
    """
    found: list[tuple[trio.SocketStream, Address]] = []
    failed: dict[Address, tuple[Why, str]] = {}

    async with trio.open_nursery() as nursery:
        for place, address in enumerate(addresses):
            done = trio.Event()
            nursery.start_soon(_try, address, seconds, found, failed, done, nursery.cancel_scope)
            if place + 1 < len(addresses):
                with trio.move_on_after(STAGGER_SECONDS):
                    await done.wait()
            if found:
                break
    if found:
        for extra, _ in found[1:]:
            extra.socket.close()
        return found[0]
    raise _combined_failure(addresses, failed)


def address_of(name: Any) -> Address:
    """Convert a socket address to an Address, without its IPv6 scope."""
    return Address(str(name[0]).partition("%")[0], int(name[1]))


# --- helpers ---


async def _try(
    address: Address,
    seconds: float,
    found: list[tuple[trio.SocketStream, Address]],
    failed: dict[Address, tuple[Why, str]],
    done: trio.Event,
    all_of_them: trio.CancelScope,
) -> None:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        plain = trio.socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:
        failed[address] = ("failed", _error_text(error))
        done.set()
        return
    try:
        with trio.move_on_after(seconds) as scope:
            await plain.connect((address.host, address.port))
            found.append((trio.SocketStream(plain), address))
            all_of_them.cancel()
            return
        if scope.cancelled_caught:
            failed[address] = ("timeout", f"timed out after {seconds:g} s")
    except OSError as error:
        failed[address] = (_why_of(error), _error_text(error))
    finally:
        if all(stream.socket is not plain for stream, _ in found):
            plain.close()
        done.set()


def _combined_failure(addresses: Sequence[Address], failed: dict[Address, tuple[Why, str]]) -> LinkEnded:
    whys = {why for why, _ in failed.values()}
    why: Why
    if "timeout" in whys:
        why = "timeout"
    elif "refused" in whys:
        why = "refused"
    else:
        why = "failed"
    details = "; ".join(f"{address}: {failed[address][1]}" for address in addresses if address in failed)
    return LinkEnded(
        why,
        details or "the node has no address",
        hint="check that a node is running at that address and that no firewall blocks it",
    )


def _error_text(error: OSError) -> str:
    """Return the system's error text; trio's own text would repeat the address."""
    return os.strerror(error.errno) if error.errno else str(error)


def _why_of(error: OSError) -> Why:
    if error.errno == errno.ECONNREFUSED:
        return "refused"
    if error.errno in _TIMEOUT_ERRORS:
        return "timeout"
    return "closed" if error.errno in _CLOSED_ERRORS else "failed"


# The error code and text for each OpenSSL handshake failure.
_ALERTS = {
    "TLSV1_ALERT_UNKNOWN_CA": (
        "foreign_cluster",
        "rejected this node's certificate, because it trusts another cluster's CA",
    ),
    "SSLV3_ALERT_BAD_CERTIFICATE": ("bad_certificate", "rejected this node's certificate"),
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": ("certificate_expired", "rejected this node's certificate as expired"),
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": ("bad_certificate", "rejected this node's certificate"),
    "TLSV1_ALERT_PROTOCOL_VERSION": ("tls_version", "does not support TLS 1.3"),
    "WRONG_VERSION_NUMBER": ("no_tls", "does not speak TLS"),
    "UNSUPPORTED_PROTOCOL": ("tls_version", "does not support TLS 1.3"),
}
# X509_V_ERR_* of openssl/x509_vfy.h.
_NOT_YET_VALID, _HAS_EXPIRED = 9, 10


def _ended(error: BaseException, remote: Address, *, is_handshake: bool = False) -> LinkEnded:
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        if cause.verify_code in (_NOT_YET_VALID, _HAS_EXPIRED):
            return LinkEnded(
                "failed",
                f"invalid certificate from {remote}: {cause.verify_message}",
                hint="compare the clocks of the two hosts; once they are correct, that node renews its certificate",
                code="certificate_expired",
                is_ours=True,
            )
        return LinkEnded(
            "failed",
            f"the certificate of {remote} is not from this cluster: {cause.verify_message}",
            hint="check whether the address belongs to another cluster, or to an earlier one",
            code="foreign_cluster",
            is_ours=True,
        )
    if isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError) or cause is None:
        why: Why = "failed" if is_handshake else "closed"
        return LinkEnded(why, f"{remote} closed the connection")
    if isinstance(cause, ssl.SSLError):
        code, text = _ALERTS.get(cause.reason or "", ("tls", f"TLS failed: {cause.reason or cause}"))
        return LinkEnded("failed", f"{remote}: {text}", code=code)
    if isinstance(cause, OSError):
        why = _why_of(cause)
        return LinkEnded("failed" if is_handshake and why == "closed" else why, f"{remote}: {cause.strerror or cause}")
    return LinkEnded("failed", f"{remote}: {cause}")


def _prepare(plain: trio.SocketStream, write_seconds: float) -> None:
    for level, option, value in (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_SECONDS),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_SECONDS),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES),
        (socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, int(write_seconds * 1000)),
    ):
        plain.setsockopt(level, option, value)
