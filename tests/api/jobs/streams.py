"""Open and read the API's streams."""

import http.client
import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.api.conftest import Daemon


def open_stream(daemon: Daemon, path: str, **headers: str) -> http.client.HTTPResponse:
    connection = daemon.connect()
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    assert response.status == 200
    return response


def next_document(response: http.client.HTTPResponse) -> Any:
    while True:
        line = response.readline()
        assert line, "the stream has ended"
        if line.strip():
            return json.loads(line)
