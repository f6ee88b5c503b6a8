"""The manual's site answers a question that has words which no page has (docs/search.js)."""

import shutil
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def site(tmp_path):
    """Serve a site with the real settings, and with the FAQ as its only page."""
    (tmp_path / "docs").mkdir()
    shutil.copy(ROOT / "zensical.toml", tmp_path)
    shutil.copy(ROOT / "docs/search.js", tmp_path / "docs")
    shutil.copy(ROOT / "docs/guides/faq.md", tmp_path / "docs/index.md")
    subprocess.run([sys.executable, "-m", "zensical", "build"], cwd=tmp_path, check=True, timeout=120)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / "build/site")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_a_question_in_other_words_finds_its_answer(browser, site):
    with browser.new_page() as page:
        page.goto(site)
        page.locator(".md-search__button").click()
        page.get_by_placeholder("Search").fill("how do I squeeze multiple jobs onto a single GPU")
        answer = page.locator('a[href*="?h="][href$="#can-i-run-several-jobs-on-one-gpu"]')
        assert "several jobs on one GPU" in answer.inner_text()
