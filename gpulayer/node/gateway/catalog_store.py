"""Keep the leader's latest catalog on disk, so that a restarted node serves and checks keys without a leader."""

from pathlib import Path

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.gateway.catalog import in_shards
from gpulayer.core.orders.messages import BEFORE_ALL
from gpulayer.files.atomic import atomic_write
from gpulayer.model.serving.gateway import Catalog, GatewayKey
from gpulayer.runtime.watch import Watch
from gpulayer.wire.codec import DecodeError, decode, encode
from gpulayer.wire.peer.messages import CatalogGiven, KeysGiven

log = structlog.get_logger()

FILE_NAME = "catalog.cbor"
RETRY_SECONDS = 10.0


class CatalogStore:
    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        # The stamp is not stored: a damaged one could shut out every later catalog.
        self._stamp = BEFORE_ALL
        self.catalog_stamp = BEFORE_ALL
        """That of `catalog`. Shards with a later one may have arrived already."""
        self._loaded = Catalog()
        self.is_known = False
        try:
            self._loaded = decode(Catalog, self._path.read_bytes())
            self.is_known = True
        except FileNotFoundError:
            pass
        except (OSError, DecodeError) as error:
            log.warning("gateway.catalog_unreadable", path=str(self._path), reason=str(error))
        self.catalog: Watch[Catalog] = Watch(self._loaded)
        self._shards: dict[int, tuple[GatewayKey, ...]] = in_shards(self._loaded.keys)

    def take(self, given: CatalogGiven | KeysGiven) -> None:
        """Use a catalog or a shard of its keys, unless it comes from a leader that has been replaced."""
        if given.stamp < self._stamp:
            return
        self._stamp = given.stamp
        if isinstance(given, KeysGiven):
            self._shards[given.shard] = given.keys
            return
        catalog = given.catalog
        if not given.key_shards:
            self._shards = in_shards(catalog.keys)
        else:
            # A broadcast can overtake the response to this node's request, which then brings the missing shards.
            if not self.is_known and not self._shards.keys() >= set(given.key_shards):
                return
            self._shards = {shard: self._shards.get(shard, ()) for shard in given.key_shards}
            catalog = replace(catalog, keys=tuple(key for keys in self._shards.values() for key in keys))
        self.is_known = True
        self.catalog_stamp = given.stamp
        if catalog != self.catalog.value:
            self.catalog.set(catalog)

    async def run(self) -> None:
        """Write each new catalog until cancelled."""
        stored: Catalog | None = self._loaded
        while True:
            stored = await self.catalog.wait_for(lambda catalog, stored=stored: catalog is not stored)  # type: ignore[misc]
            try:
                await trio.to_thread.run_sync(self._write, stored)
            except OSError as error:
                log.warning("gateway.catalog_not_stored", path=str(self._path), reason=error.strerror)
                stored = None
                await trio.sleep(RETRY_SECONDS)

    def _write(self, catalog: Catalog) -> None:
        try:
            atomic_write(self._path, encode(catalog))
        except OSError:
            self._path.unlink(missing_ok=True)  # it may hold a key that has been revoked
            raise
