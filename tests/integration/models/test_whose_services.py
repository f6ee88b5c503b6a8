"""Keys on a cluster where several people serve models."""

import pytest

import gpulayer as gl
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


@pytest.mark.parametrize(("url", "is_printed"), [("https://gpu.example.com", True), ("http://gpu.example.com", False)])
def test_a_colleague_is_sent_to_the_public_address(make_daemon, url, is_printed):
    node = make_daemon(config=f'[gateway]\npublic_url = "{url}"\n').start()
    done = node.cli("token", "create", "--role", "consumer", "--user", "alice")
    assert (f"gpulayer login {url}\n" in done.stderr) == is_printed
