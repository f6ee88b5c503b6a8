"""Capture a host's network traffic with tcpdump."""

import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.hosts.network import Host

_FILE_HEADER, _PACKET_HEADER, _ETHERNET_HEADER, _UDP_HEADER = 24, 16, 14, 8


@dataclass(frozen=True)
class Packet:
    source: tuple[str, int]
    target: tuple[str, int]
    is_datagram: bool
    """False for a TCP segment."""
    payload: bytes


@contextmanager
def capturing(host: Host, port: int, path: Path) -> Iterator[None]:
    """Write every IPv4 packet from or to the port into `path`, unbuffered."""
    if shutil.which("tcpdump") is None:
        pytest.skip("there is no tcpdump here")
    options = ("-i", "eth0", "-B", "32768", "-U", "-Z", "root", "--immediate-mode", "-w", str(path))
    with subprocess.Popen(host.inside("tcpdump", *options, f"ip and port {port}"), stderr=subprocess.PIPE) as tcpdump:
        try:
            assert tcpdump.stderr is not None
            assert any(b"listening on" in line for line in tcpdump.stderr), "tcpdump has ended"
            yield
        finally:
            tcpdump.terminate()


def packets(path: Path) -> list[Packet]:
    """Return the packets with a payload from a pcap file, which may still be growing."""
    capture, found, at = path.read_bytes(), [], _FILE_HEADER
    while at + _PACKET_HEADER <= len(capture):
        (size,) = struct.unpack_from("=I", capture, at + 8)
        at += _PACKET_HEADER + size
        if at > len(capture):
            break
        ip = capture[at - size + _ETHERNET_HEADER : at]
        inner, is_datagram = ip[4 * (ip[0] & 15) :], ip[9] == socket.IPPROTO_UDP
        source, target = zip(
            map(socket.inet_ntoa, (ip[12:16], ip[16:20])), struct.unpack_from("!HH", inner), strict=True
        )
        if payload := inner[_UDP_HEADER if is_datagram else 4 * (inner[12] >> 4) :]:
            found.append(Packet(source, target, is_datagram, payload))
    return found
