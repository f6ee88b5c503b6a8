"""SQLite under writes survives a cancel by mistake, a dead disk and a restore, by the printed commands only."""

import json
import shutil
import sys
import threading
import time
from contextlib import contextmanager, suppress

import pytest

from tests.integration.daemon import get, wait_for
from tests.integration.stateful_db import advice, ok

pytestmark = [pytest.mark.full, pytest.mark.production_timing]

# A request adds its row, and is answered with all rows once that is durable.
SERVER = """
import http.server, json, os, sqlite3
db = sqlite3.connect("db.sqlite", isolation_level=None)
db.execute("pragma journal_mode=wal")
db.execute("create table if not exists rows (number integer)")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        db.execute("insert into rows values (?)", (int(self.path[1:]),))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([each for each, in db.execute("select number from rows")]).encode())
http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


class Writer:
    def __init__(self, node):
        self.node = node
        self.answers = []

    def write(self, stop):
        while not stop.wait(0.02):
            with suppress(Exception):  # the service or the cluster is down
                endpoint = self.node.replica("db")["endpoint"]
                self.answers.append(set(json.loads(get(endpoint, f"/{time.time_ns()}", seconds=2))))

    def rows(self):
        """Return the rows of a new answer."""
        count = len(self.answers)
        wait_for(lambda: len(self.answers) > count + 5)
        return self.answers[-1]


@contextmanager
def writing(node):
    writer = Writer(node)
    thread = threading.Thread(target=writer.write, args=[stop := threading.Event()])
    thread.start()
    try:
        yield writer
    finally:
        stop.set()
        thread.join()


def lose_disk(node):
    node.kill9()
    node.kill_all_on_host()
    shutil.rmtree(node.data_dir)


def save(node, writer):
    rows = writer.rows()
    ok(node, "job", "files", "db", "--save", "db.tar", "--stop")
    return rows


def test_no_row_is_lost_in_silence_and_the_database_never_answers_empty(cluster):
    n1, n2 = cluster(2).all
    ok(n1, "node", "cordon", "n1")
    ok(n1, "submit", "--service", "--stateful", "--name", "db", "--", sys.executable, "-c", SERVER)
    ok(n1, "node", "uncordon", "n1")
    with writing(n1) as writer:
        writer.rows()
        printed = ok(n1, "job", "cancel", "db", "--wait", "30s").stderr
        acknowledged = writer.answers[-1]
        ok(n1, *advice(printed))
        assert writer.rows() > acknowledged

        saved = save(n1, writer)
        lose_disk(n2)
        wait_for(lambda: "only copy" in n1.cli("node", "remove", "n2").stderr)
        ok(n1, *advice(n1.cli("node", "remove", "n2").stderr, FILE="db.tar"))
        ok(n1, "node", "remove", "n2", "--abandon-replicas", "--yes")  # on loopback, its host still answers
        assert writer.rows() > saved

        saved = save(n1, writer)
        ok(n1, "cluster", "backup", "c1.tar", "--whole")
        lose_disk(n1)
        ok(n1, "cluster", "restore", "c1.tar", "--name", "n1")
        n1.start()
        wait_for(lambda: "--load" in n1.cli("status").stdout)
        ok(n1, *advice(n1.cli("status").stdout, FILE="db.tar"))
        assert writer.rows() > saved

    first, *later = writer.answers
    assert all(first < each for each in later)
