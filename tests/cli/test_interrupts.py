"""Ctrl-C at an awkward moment."""

import signal

from gpulayer.cli.errors import INTERRUPTED, guarded


def test_an_interrupt_while_an_import_creates_a_class_is_no_crash():
    class Attribute:
        def __set_name__(self, owner, name):
            signal.default_int_handler(signal.SIGINT, None)

    assert guarded(["status"], lambda: type("Imported", (), {"attribute": Attribute()})) == INTERRUPTED
