"""A node keeps the newest catalog through a restart."""

from pathlib import Path

import trio

from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.serving.gateway import Catalog, GatewayKey
from gpulayer.node.gateway.catalog_store import FILE_NAME, CatalogStore
from gpulayer.wire.codec import encode
from gpulayer.wire.peer.messages import CatalogGiven

FULL_DISK = Path("/dev/full")


def given(term, digest):
    return CatalogGiven(stamp=OrderStamp(1, term, 9), catalog=Catalog(keys=(GatewayKey(digest=digest),)))


async def test_the_newest_catalog_is_kept_whatever_a_deposed_leader_sends(tmp_path, nursery):
    store = CatalogStore(tmp_path)
    store.take(given(2, "new"))
    store.take(given(1, "revoked"))
    nursery.start_soon(store.run)
    with trio.fail_after(60):
        while not await trio.Path(tmp_path / FILE_NAME).exists():
            await trio.lowlevel.checkpoint()
    for each in (store, CatalogStore(tmp_path)):
        assert each.catalog.value == given(2, "new").catalog


def test_a_damaged_file_allows_no_key_until_the_leader_sends_the_catalog(tmp_path):
    (tmp_path / FILE_NAME).write_bytes(b"\xff damaged")
    store = CatalogStore(tmp_path)
    assert (store.catalog.value, store.is_known) == (Catalog(), False)
    store.take(given(1, "key"))
    assert store.catalog.value.keys


async def test_a_revoked_key_does_not_return_after_a_restart_if_the_disk_was_full(tmp_path, nursery, monkeypatch):
    (tmp_path / FILE_NAME).write_bytes(encode(given(1, "revoked").catalog))
    store = CatalogStore(tmp_path)
    monkeypatch.setattr("gpulayer.node.gateway.catalog_store.atomic_write", lambda _, data: FULL_DISK.write_bytes(data))
    store.take(given(2, "new"))
    nursery.start_soon(store.run)
    with trio.fail_after(60):
        while CatalogStore(tmp_path).catalog.value.keys:
            await trio.lowlevel.checkpoint()
    assert store.catalog.value == given(2, "new").catalog
