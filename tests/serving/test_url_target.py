"""The official clients reach a real llama-server outside the cluster, which has a key of its own, through a route."""

import subprocess
from contextlib import suppress

import pytest

from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import gateway_port
from tests.own_ports import free_port
from tests.serving.models import llama_server

pytestmark = pytest.mark.full
HOW_TO_INSTALL = "install the dev-servers extra"
ITS_KEY = "sk-of-the-outside-server"
QUESTION = [{"role": "user", "content": "Count to three."}]


@pytest.fixture
def outside_port():
    server, port = llama_server(), free_port()
    command = [*server.program, "-m", server.model, "--host", "127.0.0.1", "--port", str(port), "--api-key", ITS_KEY]

    def is_ready():
        with suppress(ConnectionRefusedError):
            return request(port, "GET", "/health").status == 200

    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for(is_ready)
            yield port
        finally:
            process.kill()


def test_an_outside_llama_server_answers_both_apis_and_is_counted_exactly(cluster, outside_port):
    openai, anthropic = (pytest.importorskip(name, reason=HOW_TO_INSTALL) for name in ("openai", "anthropic"))
    node = cluster(1)[1]
    node.client().set_secret("ITS_KEY", ITS_KEY)
    node.cli_json("route", "set", "chat", f"http://localhost:{outside_port}", "--secret", "ITS_KEY")
    base, key = f"http://127.0.0.1:{gateway_port(node)}", node.client().create_token("invoke")["token"]
    wait_for(lambda: request(gateway_port(node), "GET", "/v1/key", None, {"Api-Key": key}).status == 200)
    asked = {"model": "chat", "messages": QUESTION, "max_tokens": 5}
    with (
        openai.OpenAI(base_url=base, api_key=key, max_retries=0) as without_v1,
        anthropic.Anthropic(base_url=f"{base}/v1", api_key=key, max_retries=0) as with_v1,
    ):
        assert [each.id for each in without_v1.models.list()] == ["chat"]
        usage = without_v1.chat.completions.create(**asked, temperature=0).usage
        assert all(each.choices for each in without_v1.chat.completions.create(**asked, temperature=0, stream=True))
        with with_v1.messages.stream(**asked) as stream:
            output = stream.get_final_message().usage.output_tokens
        row = wait_for(lambda: next((row for row in node.client().token_usage()["rows"] if row["requests"] == 3), None))
        counted = row["input_tokens"], row["output_tokens"], row["estimated_requests"]
        assert counted == (3 * usage.prompt_tokens, 2 * usage.completion_tokens + output, 0)

        with pytest.raises(openai.BadRequestError):
            without_v1.chat.completions.create(model="chat", messages=[{"role": "user", "content": "hush " * 40_000}])
        wait_for(lambda: "exceeds the model's context of " in node.cli("usage", "--requests").stdout)

        node.client().set_secret("ITS_KEY", "sk-revoked-meanwhile")
        ask = gateway_port(node), "POST", "/v1/chat/completions", asked, {"Api-Key": key}
        wait_for(lambda: b"refused the key in secret ITS_KEY" in request(*ask).body)
