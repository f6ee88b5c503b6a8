"""Turn a request with local files into a specification that names them by their digests."""

from collections.abc import Callable
from typing import cast

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls
from gpulayer.client.requests import JobRequest
from gpulayer.client.transfers.bundle_source import UploadProgress
from gpulayer.wire.api.job_spec import spec_to_json
from gpulayer.wire.api.responses.specification import Specification
lazy from gpulayer.client.transfers.bundle_upload import with_bundle
lazy from gpulayer.client.transfers.weight_upload import with_weights
lazy from gpulayer.files.transfers.bundle_pack import PackedBundle
lazy from gpulayer.files.transfers.bundle_scan import scan


def stored_spec(
    request: JobRequest,
    transport: Transport,
    report: Callable[[UploadProgress], None] | None,
    check_cancelled: Callable[[], None] = lambda: None,
    *,
    sends: bool,
) -> Specification:
    """Without `sends`, the files are only read."""
    calls.body_of(request)  # checks its type
    body = spec_to_json(request.spec)
    call: calls.Call[None] = replace(calls.post("", body), bundle=request.bundle)
    if local := calls.local_among(request.spec.requirements.weights):
        call = with_weights(replace(call, local_weights=local), transport, report, check_cancelled, sends=sends)
    if (source := request.bundle) is not None and sends:
        call = with_bundle(call, transport, report, check_cancelled)
    spec = cast(Specification, call.body)
    if source is not None and not sends:
        entries = scan(source.directory, source.script, without=source.without)
        spec["bundle"] = PackedBundle(source.directory, entries).digest
    return spec
