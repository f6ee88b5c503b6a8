"""Test that `status` fits 80 columns and one screen, however many nodes there are."""

import pytest

from gpulayer.cli.commands.nodes import away_sentences, state_of
from gpulayer.cli.commands.status import print_cluster
from gpulayer.wire.api.nodes import away_to_json, node_to_json
from tests.cli.commands.status_documents import status, stock
from tests.wording import pin


def test_two_hundred_nodes_are_one_screen_and_those_in_trouble_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    stocks = [stock(number) for number in range(197)]
    stocks += [stock(197, "silent"), stock(198, "unsupervised"), stock(199, conditions=("sluggish",))]
    print_cluster(status(stocks))
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert "nodes: 198 alive, 1 unsupervised, 1 silent" in lines
    text = "\n".join(lines)
    assert all(word in text for word in ("silent 42s", "unsupervised 42s", "sluggish", "no response for 42s"))
    assert "t198" in text
    assert "t196" not in text
    assert lines[-1] == "jobs: 3 running"


def test_status_stays_short_when_half_of_many_nodes_are_silent(capsys: pytest.CaptureFixture[str]) -> None:
    print_cluster(status([stock(number, "silent" if number % 2 else "alive") for number in range(200)]))
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 40
    assert "and 90 more: gpulayer node list" in lines


def test_a_small_cluster_lists_every_node_and_device(capsys: pytest.CaptureFixture[str]) -> None:
    print_cluster(status([stock(0), stock(1)]))
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    assert sum("H100" in line for line in lines) == 1 + 16


def test_without_a_leader_the_queue_is_reported_as_unknown(capsys: pytest.CaptureFixture[str]) -> None:
    print_cluster(status([stock(0)], log_unknown="the leader n1 has been silent for 9s"))
    output = capsys.readouterr().out
    assert "leader=" not in output
    pin(output.rpartition("\n\n")[2])


def test_a_silent_node_shows_when_it_was_last_seen() -> None:
    assert state_of(node_to_json(stock(1))) == "alive"
    assert state_of(node_to_json(stock(1, "silent"))) == "silent 42s"
    (sentence,) = away_sentences(away_to_json([stock(1, "silent"), stock(2, "left")]))
    pin(sentence)
