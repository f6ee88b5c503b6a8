"""Load a worker's TLS contexts, and load them again when their files change."""

import os
import ssl
from collections.abc import Callable
from contextlib import ExitStack

from gpulayer.shim.linux import memfd_create
from gpulayer.wire.gateway import WorkerSettings


class Certificates:
    """After a failed reload, such as of a half-written file, the previous contexts stay in use."""

    def __init__(self, settings: WorkerSettings, read_files: Callable[[], dict[str, bytes]]) -> None:
        self.for_clients: ssl.SSLContext | None = None
        self.as_chooser: ssl.SSLContext | None = None
        self.to_chooser: ssl.SSLContext | None = None
        self.problem = ""
        self._settings = settings
        self._read_files = read_files
        self._loaded: dict[str, bytes] = {}

    def refresh(self) -> None:
        try:
            if (files := self._read_files()) != self._loaded:
                self._load(files)
                self._loaded = files
            self.problem = ""
        except OSError as error:
            self.problem = f"cannot load a certificate or its key: {error}"

    def _load(self, files: dict[str, bytes]) -> None:
        with ExitStack() as cleanup:
            copies = {path: _in_memory(content, cleanup) for path, content in files.items()}
            if self._settings.trust is not None:
                trust = [copies[path] for path in self._settings.trust]
                self.as_chooser = _peer_context(ssl.PROTOCOL_TLS_SERVER, *trust)
                self.as_chooser.num_tickets = 0  # no peer resumes a session
                self.as_chooser.options |= ssl.OP_IGNORE_UNEXPECTED_EOF  # that is how a tunnel's client ends its half
                self.to_chooser = _peer_context(ssl.PROTOCOL_TLS_CLIENT, *trust)
            if self._settings.certificate is not None:
                self.for_clients = context_for_clients(*(copies[path] for path in self._settings.certificate))


def _in_memory(content: bytes, cleanup: ExitStack) -> str:
    """Return a path that has the content. `ssl` loads keys only from paths, and the real one may be for root only."""
    descriptor = memfd_create(b"pem")
    cleanup.callback(os.close, descriptor)
    os.write(descriptor, content)
    return f"/proc/self/fd/{descriptor}"


def context_for_clients(certificate_path: str, key_path: str) -> ssl.SSLContext:
    """Raises OSError. The empty password makes an encrypted key fail instead of prompting."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    context.load_cert_chain(certificate_path, key_path, password="")
    return context


def _peer_context(protocol: int, certificate_path: str, key_path: str, authority_path: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # some Pythons set it, and hide a cut tunnel
    context.load_verify_locations(authority_path)
    context.load_cert_chain(certificate_path, key_path)
    return context
