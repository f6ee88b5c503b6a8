"""Keep the host's CAs from the gate. Few of its tests need them, and every HTTP client would load them all."""

import os
from pathlib import Path

VARIABLE = "SSL_CERT_FILE"
_OF_HOST = os.environ.get(VARIABLE)
# OpenSSL refuses an empty file. The key of this certificate was discarded.
_UNUSED = Path(__file__).parent / "fakes/unused_authority.pem"


def trust(*, of_host):
    if not of_host:
        os.environ[VARIABLE] = str(_UNUSED)
    elif _OF_HOST is None:
        os.environ.pop(VARIABLE, None)
    else:
        os.environ[VARIABLE] = _OF_HOST
