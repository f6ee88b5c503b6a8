"""Tell the user, once, what a daemon's responses say about their credential."""

from collections.abc import Callable, Mapping
lazy import logging

from gpulayer.model.access.headers import ACCESS_ENDS_HEADER, END_DATE_HEADER, IGNORED, TOKEN_HEADER
from gpulayer.model.units import format_time

_IGNORED_TOKEN = "this cluster does not accept $GPULAYER_TOKEN, so the rights of your account apply; unset it"


def _log(text: str) -> None:
    """A Python warning could be set to raise, and would then hide that the request has succeeded."""
    logging.getLogger("gpulayer").warning("gpulayer: %s", text)


class CredentialNotices:
    def __init__(self) -> None:
        self.report: Callable[[str], None] = _log
        self._reported: set[str] = set()

    def take(self, headers: Mapping[str, str]) -> None:
        if headers.get(TOKEN_HEADER) == IGNORED:
            self._report_once(TOKEN_HEADER, _IGNORED_TOKEN)
        if (ends := headers.get(ACCESS_ENDS_HEADER, "")[:12]).isdecimal():
            when = format_time(int(ends), seen_from_utc=0)
            text = f"your access ends at {when}; ask an admin to extend it"
            if END_DATE_HEADER in headers:
                text += "; a notebook with GPUs is parked then, and keeps its files"
            self._report_once(ACCESS_ENDS_HEADER, text)

    def _report_once(self, subject: str, text: str) -> None:
        if subject not in self._reported:
            self._reported.add(subject)
            self.report(text)


# A command may use several clients, and should still warn only once.
NOTICES = CredentialNotices()
