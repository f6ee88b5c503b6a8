"""Real clients reach real servers through the gateway of a node that runs none of them."""

import json
import re
import sys

import pytest

from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import gateway_port
from tests.serving.models import Server, llama_server

pytestmark = pytest.mark.full
HOW_TO_INSTALL = "install the dev-servers extra"
# The grammar does not end before the limit of tokens, so a reply has that many pieces of text whatever is sampled.
ONLY_LETTERS = {"grammar": "root ::= [a-z]{500}"}


def idle_node(hosts, job):
    hosts[1].wait_ready(job)
    busy = {replica["node"] for replica in hosts[1].job(job)["replicas"]}
    return next(node for node in hosts.all if node.name not in busy)


def test_the_openai_client_streams_from_two_llama_servers(cluster):
    openai = pytest.importorskip("openai", reason=HOW_TO_INSTALL)
    command, hosts = llama_server().command(), cluster(3)
    key = hosts[1].call("POST", "/v1/tokens", {"role": "invoke", "job": "llm"})["token"]
    node = idle_node(hosts, hosts[1].submit(command, name="llm", replicas=2, model="smol", check={"path": "/health"}))
    wait_for(lambda: len(node.call("GET", "/v1/jobs/llm/endpoints")) == 2)
    with openai.OpenAI(base_url=node.cli_json("job", "url", "llm")["base_url"], api_key=key, max_retries=0) as client:
        assert client.base_url.port == gateway_port(node)
        assert [model.id for model in client.models.list()] == ["smol"]

        def ask(system, question):
            messages = [{"role": "system", "content": system}, {"role": "user", "content": question}]
            stream = client.chat.completions.create(
                model="smol", messages=messages, max_tokens=6, stream=True, extra_body=ONLY_LETTERS
            )
            assert sum(bool(chunk.choices and chunk.choices[0].delta.content) for chunk in stream) > 1
            return stream.response.headers["X-Gpulayer-Replica"]

        systems = [f"You are assistant number {number}. " * 40 for number in range(4)]
        homes = [ask(system, "Count to ten.") for system in systems]
        assert set(homes) == {"llm.0", "llm.1"}
        assert [ask(system, "Count to twenty.") for system in reversed(systems)] == homes[::-1]
        with pytest.raises(openai.NotFoundError) as refused:
            client.embeddings.create(model="other", input="a")
        assert refused.value.code == "model_not_found"
        with pytest.raises(openai.AuthenticationError):
            client.with_options(api_key="gpl_wrong").models.list()


def test_a_jupyter_kernel_works_over_a_websocket(cluster, tmp_path):
    for module in ("jupyter_server", "ipykernel"):
        pytest.importorskip(module, reason=HOW_TO_INSTALL)
    websockets = pytest.importorskip("websockets.sync.client", reason=HOW_TO_INSTALL)
    hosts = cluster(2)
    key = hosts[1].call("POST", "/v1/tokens", {"role": "invoke"})["token"]
    line = (
        f"exec {sys.executable} -m jupyter_server --allow-root --ip=$HOST --port=$PORT"
        " --ServerApp.base_url=$GPULAYER_URL_PREFIX --IdentityProvider.token=own"
    )
    env = {"HOME": str(tmp_path), "JUPYTER_PLATFORM_DIRS": "1"}
    job = hosts[1].submit(["sh", "-c", line], name="lab", expose=True, keep_prefix=True, env=env)
    port = gateway_port(idle_node(hosts, job))
    headers = {"Cookie": f"gpulayer_key={key}", "Authorization": "token own"}
    kernel = request(port, "POST", "/s/lab/api/kernels", {}, headers).json["id"]

    url, origin = f"ws://127.0.0.1:{port}/s/lab/api/kernels/{kernel}/channels", f"http://127.0.0.1:{port}"
    with websockets.connect(url, origin=origin, additional_headers=headers, open_timeout=60, proxy=None) as socket:
        header = {"msg_id": "1", "msg_type": "execute_request", "session": "s", "username": "", "version": "5.3"}
        content = {"code": "print(6 * 7)", "silent": False}
        socket.send(
            json.dumps({"header": header, "parent_header": {}, "metadata": {}, "content": content, "channel": "shell"})
        )
        while (message := json.loads(socket.recv(60)))["msg_type"] != "stream":
            pass
    assert message["content"]["text"] == "42\n"


@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # the completions API
def test_the_official_clients_tokens_equal_llama_servers_own_counts_when_the_leader_is_killed(cluster):
    openai, anthropic = (pytest.importorskip(name, reason=HOW_TO_INSTALL) for name in ("openai", "anthropic"))
    server, hosts = llama_server(), cluster(3)
    command = Server([*server.program, "--metrics"], server.model).command()
    # On the killed node, the replica would be replaced after a minute, and two servers would share the counts.
    follower = next(node for node in hosts.all if node is not hosts.leader())
    job = hosts[1].submit(command, name="llm", model="smol", check={"path": "/health"}, node=follower.name)
    (endpoint,) = hosts[1].wait_ready(job)
    key, ports = hosts[1].client().create_token("invoke")["token"], [gateway_port(node) for node in hosts.all]
    for port in ports:
        wait_for(lambda port=port: request(port, "GET", "/s/llm/health", None, {"Api-Key": key}).status == 200)

    def use(port):
        url, messages = f"http://127.0.0.1:{port}", [{"role": "user", "content": f"Count from {port} on."}]
        with openai.OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0) as client:
            assert client.models.retrieve("smol").max_model_len == 2048
            client.chat.completions.create(model="smol", messages=messages, max_tokens=5)
            chunks = list(client.chat.completions.create(model="smol", messages=messages, max_tokens=6, stream=True))
            assert all(chunk.choices and chunk.usage is None for chunk in chunks)
            for stream in (False, True):
                list(client.completions.create(model="smol", prompt="One, two,", max_tokens=4, stream=stream))
                list(client.responses.create(model="smol", input="Count.", max_output_tokens=3, stream=stream))
        with anthropic.Anthropic(base_url=url, api_key=key, max_retries=0) as client:
            assert [(model.type, model.display_name) for model in client.models.list()] == [("model", "smol")]
            client.messages.create(model="smol", messages=messages, max_tokens=5)
            with client.messages.stream(model="smol", messages=messages, max_tokens=7) as stream:
                assert stream.get_final_text()

    use(ports[0])
    (leader := hosts.leader()).kill9()
    for port in ports:
        use(port)
    leader.start()
    total = wait_for(lambda: (found := leader.call("GET", "/v1/usage/tokens")["total"])["requests"] >= 32 and found)
    metrics = request(int(endpoint.rpartition(":")[2]), "GET", "/metrics").body.decode()
    own = [
        float(re.search(rf"^llamacpp:{name} (\S+)", metrics, re.MULTILINE)[1])
        for name in ("prompt_tokens_total", "tokens_predicted_total")
    ]
    assert [total["input_tokens"] - total["cached_tokens"], total["output_tokens"]] == own
    assert (total["requests"], total["estimated_requests"], total["cached_tokens"] > 0) == (32, 0, True)
