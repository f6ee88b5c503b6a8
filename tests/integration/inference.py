"""A stand-in engine, and keys with which to call it."""

import sys
from http.client import IncompleteRead
from pathlib import Path

from tests.gateway.engine import CHAT
from tests.gateway.harness import request
from tests.integration.daemon import wait_for

ENGINE = [sys.executable, "-m", "tests.gateway.engine"]
ENV = {"PYTHONPATH": str(Path(__file__).parents[2])}


def ask(port, key, model="org/old", **body):
    return request(port, "POST", CHAT, {"model": model} | body, {"Authorization": f"Bearer {key['token']}"})


def wait_for_refusal(send, status):
    """Repeat a request until its gateway has learnt that the key has lost its right."""

    def is_refused():
        try:
            return send().status == status
        except IncompleteRead:
            return False  # the gateway cuts the answer that is under way at that moment

    wait_for(is_refused)


def new_key(node, ports, *options):
    """Create a key, and wait until every gateway has it."""
    key = node.cli_json("token", "create", "--role", "invoke", *options)
    for port in ports:
        wait_for(lambda port=port: request(port, "GET", "/v1/models", None, {"Api-Key": key["token"]}).status == 200)
    return key


def row_of(node, key):
    return next((row for row in node.client().token_usage(by="key")["rows"] if row["key"] == key["id"]), {})
