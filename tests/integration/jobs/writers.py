"""Programs that write rows without a pause. Each appends a byte to the file $ACKNOWLEDGED once a row is durable.

Run with `write KIND`. With `count KIND`, it verifies the files in its directory and prints their number of rows.
"""

import glob
import mmap
import os
import sqlite3
import struct
import subprocess
import sys
import time

# Each row is written to two files. Only the row that was being written may be in one of them alone.
MAPPED = ("a.mapped", "z.mapped")
MAPPED_ROWS = 2**21


def postgres_program(name):
    return max(glob.glob(f"/usr/lib/postgresql/*/bin/{name}"), default=None)


def write_sqlite(mode, acknowledge):
    db = sqlite3.connect("db.sqlite", isolation_level=None)
    db.execute(f"pragma journal_mode={mode}")
    db.execute("create table if not exists rows (content blob primary key)")
    while True:
        db.execute("insert into rows values (?)", (os.urandom(300),))
        acknowledge()


def count_sqlite():
    db = sqlite3.connect("db.sqlite")
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    return db.execute("select count(*) from rows").fetchone()[0]


def write_mapped(acknowledge):
    maps = []
    for name in MAPPED:
        with open(name, "w+b") as file:
            file.truncate(4 * MAPPED_ROWS)
            maps.append(mmap.mmap(file.fileno(), 0))
    for row in range(MAPPED_ROWS):
        for each in maps:
            struct.pack_into("I", each, 4 * row, 1)
        acknowledge()
        time.sleep(0.0002)


def count_mapped():
    counts = []
    for name in MAPPED:
        with open(name, "rb") as file:
            rows = memoryview(file.read()).cast("I").tolist()
        counts.append(rows.index(0))
        assert not any(rows[counts[-1] :])
    assert counts[0] - counts[1] in (0, 1)
    return counts[1]


def psql():
    return [
        postgres_program("psql"),
        "-h",
        f"@{os.environ['GPULAYER_JOB_ID']}",
        "-qAt",
        "-v",
        "ON_ERROR_STOP=1",
        "postgres",
    ]


def start_postgres():
    options = ["-h", "", "-k", f"@{os.environ['GPULAYER_JOB_ID']}", "-c", "shared_buffers=1MB"]
    # The original server still runs on this host, so its lock file would be believed.
    if os.path.exists("data/postmaster.pid"):
        os.unlink("data/postmaster.pid")
    server = subprocess.Popen([postgres_program("postgres"), "-D", "data", *options], stdout=sys.stderr)
    while subprocess.run([*psql(), "-c", "select"], capture_output=True, check=False).returncode:
        assert server.poll() is None
        time.sleep(0.05)
    return server


def write_postgres(acknowledge):
    subprocess.run([postgres_program("initdb"), "--no-sync", "--wal-segsize=1", "data"], check=True)
    start_postgres()
    subprocess.run([*psql(), "-c", "create table rows (content text primary key)"], check=True)
    client = subprocess.Popen(psql(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    while True:
        client.stdin.write(b"insert into rows values (gen_random_uuid()) returning 1;\n")
        assert client.stdout.readline() == b"1\n"
        acknowledge()


def count_postgres():
    server = start_postgres()
    check = "create extension amcheck; select bt_index_check('rows_pkey', true)"
    output = subprocess.check_output([*psql(), "-c", check, "-c", "select count(*) from rows"])
    server.terminate()
    server.wait()
    return int(output.split()[-1])


def main(action, kind):
    if action == "count":
        print({"mmap": count_mapped, "postgres": count_postgres}.get(kind, count_sqlite)())
        return
    fd = os.open(os.environ["ACKNOWLEDGED"], os.O_WRONLY | os.O_APPEND)

    def acknowledge():
        os.write(fd, b".")

    if kind == "mmap":
        write_mapped(acknowledge)
    elif kind == "postgres":
        write_postgres(acknowledge)
    else:
        write_sqlite(kind, acknowledge)


if __name__ == "__main__":
    main(*sys.argv[1:])
