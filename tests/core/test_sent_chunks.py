"""A node remembers which chunks and bundles each user has sent."""

from gpulayer.core import uploads


def test_an_upload_counts_only_for_its_user():
    sent = uploads.Uploads()
    sent.add_chunk("ann", "a")
    sent.add_bundle("ann", "b")
    assert sent.unsent("ann", "ab") == ["b"]
    assert sent.unsent("bob", "ab") == ["a", "b"]
    assert [sent.has_bundle("ann", "b"), sent.has_bundle("ann", "a"), sent.has_bundle("bob", "b")] == [
        True,
        False,
        False,
    ]


def test_the_least_recently_used_chunk_is_forgotten(monkeypatch):
    monkeypatch.setattr(uploads, "ENTRIES_MAX", 3)
    sent = uploads.Uploads()
    for digest in "abca":
        sent.add_chunk("ann", digest)
    assert sent.unsent("ann", "b") == []
    sent.add_chunk("ann", "d")
    assert sent.unsent("ann", "abcd") == ["c"]
