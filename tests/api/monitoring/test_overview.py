"""The overview: its tables, the stream of changes, and compression."""

import gzip
import json
import os
import signal
import zlib
from contextlib import closing

import pytest

import gpulayer as gl
from gpulayer.wire.api.overview import TABLES

SLEEP = ("sleep", "300")


def until(stream, is_reached):
    for _, overview in zip(range(20), stream, strict=False):
        if is_reached(overview):
            return overview
    raise AssertionError(overview)


def test_a_followed_overview_equals_the_job_and_node_lists_after_each_change(daemon):
    client = gl.connect(data_dir=daemon.data_dir)

    def agrees(overview):
        fields = ("state", "ready", "restarts", "node", "endpoint", "ended_at_utc")
        listed = {job["id"]: [job[field] for field in fields] for job in client.jobs("all")}
        rows = {id: [job[field] for field in fields] for id, job in overview["jobs"].items()}
        (node,) = overview["nodes"].values()
        return rows == listed and node["devices"] == client.nodes()[0]["devices"]

    with closing(client.follow_overview()) as stream:
        holder = daemon.submit(*SLEEP, kind="service", port=False, gpus=2, name="holder")
        waiter = daemon.submit("true", kind="batch", gpus=1, name="waiter")
        seen = until(stream, lambda seen: agrees(seen) and seen["jobs"][holder]["ready"])
        assert seen["jobs"][waiter]["reason"]["code"] == "no_capacity"
        assert (seen["leader"], seen["log_unknown"]) == (seen["node"], None)

        # A restart changes only the node's record, not the replicated state.
        os.kill(daemon.status(holder)["replicas"][0]["pid"], signal.SIGKILL)
        after = until(stream, lambda seen: seen["jobs"][holder]["restarts"] and agrees(seen))
        assert after["jobs"][holder]["fingerprint"] != seen["jobs"][holder]["fingerprint"]

        # The waiting job itself does not change, but its reason does.
        client.cordon(seen["node"])
        until(stream, lambda seen: "cordoned" in seen["jobs"][waiter]["reason"]["text"])
        client.uncordon(seen["node"])

        client.job(holder).cancel()
        until(stream, lambda seen: seen["jobs"][waiter]["state"] == "succeeded" and agrees(seen))
        client.prune()
        until(stream, lambda seen: not seen["jobs"])


def test_a_stream_sends_only_the_rows_that_changed(daemon):
    first = daemon.submit("true", kind="batch", gpus=64)
    with closing(daemon.connect()) as connection:
        connection.request("GET", "/v1/overview?follow=1")
        documents = map(json.loads, connection.getresponse())
        whole = until(documents, lambda seen: first in seen["jobs"])
        second = daemon.submit("true", kind="batch", gpus=32)
        change = until(documents, lambda seen: second in seen["jobs"])
    assert set(TABLES) < whole.keys()
    assert not change["complete"]
    assert list(change["jobs"]) == [second]


def test_a_compressed_stream_can_be_read_before_it_ends(daemon):
    with closing(daemon.connect()) as connection:
        connection.request("GET", "/v1/overview?follow=1", headers={"Accept-Encoding": "br, gzip"})
        response, inflater, text = connection.getresponse(), zlib.decompressobj(31), b""
        assert response.getheader("Content-Encoding") == "gzip"
        while not text.endswith(b"\n"):
            text += inflater.decompress(response.read1())
    assert json.loads(text.splitlines()[0])["complete"]


@pytest.mark.parametrize(
    ("accepted", "is_compressed"),
    [("gzip", True), ("GZIP;q=0.5, br", True), ("gzip;q=0", False), ("gzip;q=0.0, br", False), ("x-gzip2", False)],
)
def test_compression_follows_accept_encoding(daemon, accepted, is_compressed):
    answer = daemon.ask("GET", "/v1/overview", headers={"Accept-Encoding": accepted})
    assert ("content-encoding" in answer.headers) == is_compressed
    assert json.loads(gzip.decompress(answer.body) if is_compressed else answer.body)["complete"]


def test_whoami_names_the_role_and_the_token(daemon):
    assert daemon.ask("GET", "/v1/whoami").json["token"] is None
    caller = daemon.ask("GET", "/v1/whoami", role="read").json
    listed = {token["id"]: token["role"] for token in daemon.ask("GET", "/v1/tokens").json["tokens"]}
    assert caller["role"] == listed[caller["token"]] == "read"
