"""An admin finds out why requests were refused, also after the node has restarted."""

from gpulayer.node.gateway.request_log import FILE_NAME
from tests.gateway.provider import STREAM_HEAD, Provider, chunked, whole
from tests.integration.daemon import end_process, wait_for
from tests.integration.inference import ask, new_key
from tests.integration.traffic import gateway_port


def record_of(daemon, response):
    (found,) = wait_for(lambda: daemon.client().recent_requests(match=response.headers["X-Request-Id"])["requests"])
    return found


def test_records_explain_refusals_and_survive_a_crash(daemon, request):
    provider = Provider("provider").start()
    request.addfinalizer(provider.kill)
    provider.script = whole("400 No", {"message": "This model's maximum context length is 512 tokens. hush hush"})
    daemon.client().set_route("chat", provider.url)
    port = gateway_port(daemon)
    key = new_key(daemon, [port], "--user", "carol")
    answers = [ask(port, key, "chat", say="hush hush"), ask(port, key, "gpt-4o")]
    daemon.client().revoke_token(key["id"])
    assert ask(port, key, "hush hush").status == 401
    answers.append(ask(port, key, "chat"))

    too_long, misnamed, revoked = records = [record_of(daemon, each) for each in answers]
    assert too_long["reason"] == "answered 400 (the request exceeds the model's context of 512 tokens)"
    assert (misnamed["model"], misnamed["reason"]) == ("gpt-4o", "model_not_found")
    assert (revoked["owner"], revoked["key"], "revoked" in revoked["reason"]) == ("carol", key["id"], True)
    assert {each["address"] for each in records} == {"127.0.0.1"}

    path = daemon.data_dir / FILE_NAME
    wait_for(lambda: path.exists() and repr(revoked["ended_at_utc"]) in path.read_text())
    (worker,) = daemon.gateway_workers()
    daemon.kill9()
    end_process(worker)
    daemon.start()
    assert [record_of(daemon, each) for each in answers] == records
    assert record_of(daemon, ask(gateway_port(daemon), key, "chat"))["owner"] == "carol"
    assert "127.0.0.1" in daemon.cli("usage", "--requests", "--match", "127.0.0.1").stdout
    assert [text for text in ("hush", key["token"]) if text in path.read_text()] == []
    assert path.stat().st_mode & 0o077 == 0


def test_the_record_of_a_stream_that_was_cut_off_has_its_finish_reason(daemon, request):
    provider = Provider("provider").start()
    request.addfinalizer(provider.kill)
    text = b'data: {"choices":[{"delta":{"content":"a"},"finish_reason":null}]}\n\n'
    last = b'data: {"choices":[{"delta":{},"finish_reason":"length"}]}\n\n'
    usage = b'data: {"choices":[],"usage":{"prompt_tokens":1,"completion_tokens":5}}\n\n'
    reads = chunked(*[text] * 5, last, usage, b"data: [DONE]\n\n", b"")
    provider.script = [STREAM_HEAD, *(part for read in reads for part in (0.02, read))]
    daemon.client().set_route("chat", provider.url)
    port = gateway_port(daemon)
    answer = ask(port, new_key(daemon, [port]), "chat", stream=True)
    assert record_of(daemon, answer)["finish_reason"] == "length"
    assert "cut off (finish reason: length)" in daemon.cli("usage", "--requests").stdout
