"""Add `--rewrite`, which regenerates the transcripts for review."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write the transcripts of consensus anew")
