"""Multipart forms. The model must not depend on how a form arrives, and must be the one that `email` finds."""

from email import message_from_bytes
from email.message import Message

from fuzz.pieces import pieces
from gpulayer.core.gateway.form import Form

TYPE = b"multipart/form-data; boundary=cut"
MODEL = b'--cut\r\nContent-Disposition: form-data; name="model"\r\n\r\nm\r\n'
FILE = b'--cut\r\nContent-Disposition: form-data; name="file"\r\n\r\n%b\r\n'


def one(data: bytes) -> None:
    Form(data).model_in(data)
    assert _model_in(pieces(data)) == _model_in([data])
    if b"--cut" not in data:
        form = FILE % data + MODEL + b"--cut--\r\n"
        last = message_from_bytes(b"Content-Type: %b\r\n\r\n%b" % (TYPE, form)).get_payload(1)
        assert isinstance(last, Message)
        assert _model_in(pieces(form)) == last.get_payload(decode=True) == b"m"


def _model_in(reads: list[bytes]) -> bytes | None:
    form, body = Form(TYPE), bytearray()
    for each in reads:
        body += each
        if (place := form.model_in(body)) is not None:
            return bytes(body[place])
    return None
