"""Try a URL or a local port as a client without a key."""

import socket
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener


def status_of(url):
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
            return response.status
    except HTTPError as error:
        return error.code


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
