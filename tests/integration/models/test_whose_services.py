"""Keys on a cluster where several people serve models."""

import pytest

import gpulayer as gl
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.inference import ENGINE, ENV, ask, new_key
from tests.integration.traffic import gateway_port


def serve(node, owner, name, **options):
    client = gl.connect(node.url, token=node.client().create_token("submit", user=owner)["token"])
    job = client.submit(gl.service(ENGINE, name=name, model=name, env=ENV, **options))
    node.wait_ready(job.id)
    return job.id


def cancel(node, job):
    node.cancel(job)
    node.wait_ended(job)


def test_a_key_does_not_follow_its_name_to_another_owner(daemon):
    early = daemon.cli_json("token", "create", "--role", "invoke", "--job", "llm")
    job = serve(daemon, "alice", "llm")
    serve(daemon, "alice", "other")  # keeps the gateway on its port
    port = gateway_port(daemon)
    keys = [early, new_key(daemon, [port], "--job", "llm")]

    def wait_for_all(status):
        wait_for(lambda: [ask(port, key, "llm").status for key in keys] == [status] * 2, 10)

    wait_for_all(200)
    cancel(daemon, job)
    job = serve(daemon, "bob", "llm", shared=True)
    wait_for_all(403)
    assert "now belongs to bob" in ask(port, early, "llm").json["error"]["message"]
    cancel(daemon, job)
    job = serve(daemon, "bob", "llm", public=True)
    wait_for_all(403)
    cancel(daemon, job)
    serve(daemon, "alice", "llm")
    wait_for_all(200)
    assert {each["job_owner"] for each in daemon.client().tokens() if each["job"]} == {"alice"}


def test_open_webuis_key_answers_about_a_document_and_opens_only_shared_models(daemon):
    """The requests are those that Open WebUI 0.12.4 sent for an upload and a question, with shorter prompts."""
    serve(daemon, "alice", "llm", shared=True)
    serve(daemon, "bob", "unshared")
    port = gateway_port(daemon)
    key = new_key(daemon, [port], "--user", "open-webui", "--shared")
    serve(daemon, "bob", "embedder", shared=True)
    headers = {"Authorization": f"Bearer {key['token']}", "Accept": "*/*", "Accept-Encoding": "gzip, deflate, br"}

    def listed():
        return {each["id"] for each in request(port, "GET", "/v1/models", None, headers).json["data"]}

    wait_for(lambda: listed() == {"llm", "embedder"})
    messages = [{"role": "user", "content": "What is the door code?"}]
    for path, body in [
        ("/v1/embeddings", {"input": ["The door code is 4711."], "model": "embedder"}),
        ("/v1/chat/completions", {"model": "llm", "messages": messages, "stream": False}),
        ("/v1/embeddings", {"input": ["What is the door code?"], "model": "embedder"}),
        ("/v1/chat/completions", {"model": "llm", "stream": True, "messages": messages}),
    ]:
        assert request(port, "POST", path, body, headers | {"Content-Type": "application/json"}).status == 200
    assert "only shared models" in ask(port, key, "unshared").json["error"]["message"]


@pytest.mark.parametrize(("url", "is_printed"), [("https://gpu.example.com", True), ("http://gpu.example.com", False)])
def test_a_colleague_is_sent_to_the_public_address(make_daemon, url, is_printed):
    node = make_daemon(config=f'[gateway]\npublic_url = "{url}"\n').start()
    done = node.cli("token", "create", "--role", "consumer", "--user", "alice")
    assert (f"gpulayer login {url}\n" in done.stderr) == is_printed
