"""Choose the id that a request's response, its replica and its record share."""

import re
from random import getrandbits

from gpulayer.gateway.http.messages import RequestHead
from gpulayer.gateway.routing.keys import PREFIX

HEADER = b"X-Request-Id: %b\r\n"
_PLAIN_ID = re.compile(rb"[\w.:/=+-]{1,128}")


def id_of(head: RequestHead) -> bytes:
    """Return the id that the client or a proxy has given, if it is safe to log, and otherwise a new one."""
    given = head.fields.get(b"x-request-id")
    if given is not None and _PLAIN_ID.fullmatch(given) and PREFIX not in given:
        return given
    return new_id()


def new_id() -> bytes:
    return b"req_%015x" % getrandbits(60)
