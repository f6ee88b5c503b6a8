"""Two groups split a bill: `gpulayer usage --by team`, from a real daemon's records."""

import csv
import time

import pytest

import gpulayer as gl
from gpulayer.core.usage.spans import Account, Segment, Span, to_ms
from gpulayer.runtime.storage import usage_db
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon


@pytest.fixture
def daemon(tmp_path):
    """Provide the host gpu1, on which ann, bob and cy have held a GPU for 2, 4 and 8 hours yesterday."""
    start_ms = to_ms(time.time()) - usage_db.DAY_MS
    spans = tuple(
        Span(Account("j-old", "old", "gpu1", "H100", owner), start_ms, start_ms + hours * usage_db.HOUR_MS, 1000)
        for owner, hours in {"ann": 2, "bob": 4, "cy": 8}.items()
    )
    made = Daemon(tmp_path / "gpu1", name="gpu1", config=ONE_GPU)
    made.data_dir.mkdir(mode=0o700, parents=True)
    records = Segment(0, to_ms(time.time()), spans)
    usage_db.add(made.data_dir / usage_db.FILE_NAME, [records], records.until_ms)
    try:
        yield made.start()
    finally:
        made.end()


def client_of(daemon, name, role):
    return gl.connect(daemon.url, token=daemon.call("POST", "/v1/tokens", {"role": role, "user": name})["token"])


def test_the_rows_add_up_and_no_change_of_the_teams_changes_the_past(daemon):
    daemon.call("POST", "/v1/teams/vision", {"members": ["ann", "bob"], "nodes": ["gpu1"]})
    daemon.call("POST", "/v1/teams/speech", {"members": ["bob", "dan"]})
    guest = client_of(daemon, "dan", "submit").submit_document(gl.batch(["sleep", "0.1"], gpus=1, preemptible=True))
    daemon.wait_ended(guest["id"])

    report = client_of(daemon, "ann", "user").usage(by="team")
    old = {row["team"]: row for row in report["rows"] if row["model"] == "H100"}
    assert {team: row["gpu_hours"] for team, row in old.items()} == {"": 14}
    assert not any(row["lent_gpu_hours"] or row["borrowed_gpu_hours"] for row in old.values())
    new = {row["team"]: row for row in report["rows"] if row["model"] != "H100"}
    assert new["vision"]["lent_gpu_hours"] == new["speech"]["borrowed_gpu_hours"] == new["speech"]["gpu_hours"] > 0
    assert report["gpu_hours"] == pytest.approx(daemon.client().usage(by="owner")["gpu_hours"])
    with pytest.raises(gl.GpulayerError, match="consumer"):
        client_of(daemon, "visitor", "consumer").usage(by="team")

    table = daemon.cli("usage", "--by", "team")
    assert table.returncode == 0, table.stderr
    head, largest, *_ = table.stdout.splitlines()
    assert head.split() == ["GPU-HOURS", "LENT", "BORROWED", "TEAM", "MODEL"]
    assert largest.split() == ["14.000", "0.000", "0.000", "(no", "team)", "H100"]
    assert "in several teams" in table.stderr
    exported = list(csv.reader(daemon.cli("usage", "--by", "team,owner", "--csv").stdout.splitlines()))
    assert exported[0] == ["team", "owner", "model", "gpu_hours", "lent_gpu_hours", "borrowed_gpu_hours"]
    assert [row[0] for row in exported if row[1] == "dan"] == ["speech", "vision"]

    # The bill of a term is often made after its people have gone.
    def hours():
        rows = daemon.client().usage(by="team")["rows"]
        return [(row["team"], row["model"], row["gpu_hours"], row["lent_gpu_hours"]) for row in rows]

    before = hours()
    daemon.call("POST", "/v1/teams/course", {"members": ["ann", "cy", "dan"], "nodes": ["gpu1"]})
    assert hours() == before
    daemon.client().remove_person("dan")
    daemon.client().remove_team("vision")
    assert hours() == before
