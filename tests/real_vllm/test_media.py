"""With the command line that `serve` plans, each pinned vLLM fetches only the media that the model's owner allows."""

import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core.serving.corpus import facts_of, repository
from tests.fakes.hub import LLAMA
from tests.real_vllm.plans import cluster, words_of
from tests.real_vllm.process import Rejected

pytestmark = pytest.mark.full
IMAGE = b"P6 1 1 255 abc"


@pytest.fixture
def site():
    """Yield the URL of a server with an image, and the paths that it has been asked for."""
    asked = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_response(302 if self.path == "/moved" else 200)
            self.send_header("Location", "/image")
            self.end_headers()
            self.wfile.write(b"" if self.path == "/moved" else IMAGE)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", asked
        server.shutdown()


def fetcher(vllm, directory, *arguments):
    given = spec_from_json({"kind": "service", "name": "m", "command": ["true"]})
    model = Part("m", "hf://org/m", facts_of(repository(LLAMA, "{{ messages }}"), "m"))
    plan = plan_for(ModelOrder(model, (), BUILT_IN["vllm"], arguments, given, is_sized=False), cluster(vllm.version))
    words = words_of(plan, str(directory), directory)
    return lambda kind, url: vllm.call("fetch_media", words, plan.job["env"], kind, url)


def test_by_default_only_inline_media_are_loaded(vllm, site, tmp_path):
    url, asked = site
    fetch = fetcher(vllm, tmp_path)
    assert fetch("image", f"data:image/png;base64,{b64encode(IMAGE).decode()}")
    (tmp_path / "image").write_bytes(IMAGE)
    for kind in ("image", "audio", "video"):
        with pytest.raises(Rejected, match="allowed domains"):
            fetch(kind, f"{url}/image")
        with pytest.raises(Rejected, match="Cannot load local files"):
            fetch(kind, f"file://{tmp_path}/image")
    assert asked == []


def test_a_domain_of_the_owner_is_fetched_without_its_redirects(vllm, site, tmp_path):
    url, asked = site
    fetch = fetcher(vllm, tmp_path, "--allowed-media-domains", "127.0.0.1")
    assert fetch("image", f"{url}/image")
    with pytest.raises(Rejected):
        fetch("image", f"{url}/moved")
    assert asked == ["/image", "/moved"]
