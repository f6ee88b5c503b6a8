"""Bodies of HTTP requests, as anyone with a token may send them."""

from functools import partial

from gpulayer.api.http.application import OPERATIONS
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.job import JobSpec
from gpulayer.wire.api.errors import error_from_json
from gpulayer.wire.api.fields import parse_json
from gpulayer.wire.api.job_spec import parse_submit, spec_from_json, spec_to_json
from gpulayer.wire.api.request_structs import parse_body
from gpulayer.wire.codec import decode, encode

BODIES = dict.fromkeys(each.types["body"] for each in OPERATIONS if each.types["body"] is not None)
PARSERS = (parse_submit, *(partial(parse_body, struct) for struct in BODIES))


def one(data: bytes) -> None:
    for parse in PARSERS:
        try:
            parse(data)
        except GpulayerError as error:
            refusal = error
        else:
            continue
        assert refusal.message
    try:
        spec = parse_submit(data).spec
    except GpulayerError:
        pass
    else:
        # What was accepted can be shown, logged and read again.
        assert spec_from_json(spec_to_json(spec)) == spec
        assert decode(JobSpec, encode(spec)) == spec
    try:
        document = parse_json(data)
    except GpulayerError:
        return
    error_from_json(document, 500)
