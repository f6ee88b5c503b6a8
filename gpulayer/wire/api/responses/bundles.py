"""The responses about bundles and their chunks."""

from typing import Annotated, TypedDict

from gpulayer.wire.api.schema import Count, doc


class BundleJson(TypedDict):
    missing: Annotated[list[str], doc("The chunks to upload before repeating this request.")]
    durable: Annotated[bool, doc("Enough nodes hold the bundle, and a job may use it.")]
    node: Annotated[str, doc("Send this as Gpulayer-Upload-Node with the further requests of the upload.")]


class ChunkJson(TypedDict):
    bytes: Count
