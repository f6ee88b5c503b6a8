"""A real daemon and a real provider: the settings, and every way in which a sign-in can be wrong."""

import json
import re
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import gpulayer as gl
from gpulayer.api.sign_in.desk import PER_CLIENT_MAX
from gpulayer.runtime.pki import x509
from tests.integration.daemon import wait_for
from tests.sign_in.provider import SECRET, ask, finish, finishing, running_provider

WRONG_CODE = {"code": "made-up", "verifier": "v" * 43, "origin": "http://127.0.0.1:1"}


def refusal(response):
    return response.status_code, response.json().get("code")


def test_an_admin_configures_it_and_nobody_gets_in_until_a_rule_matches(daemon, provider):
    assert "is off" in daemon.cli("cluster", "sign-in", "--off").stdout
    assert ask(daemon, "GET", "/v1/sign-in").json()["issuer"] is None
    assert refusal(finish(daemon, WRONG_CODE)) == (404, "not_found")

    options = ("--issuer", provider.issuer.rstrip("/"), "--client-id", "cluster", "--client-secret-file", "-")
    done = daemon.cli("cluster", "sign-in", *options, stdin=SECRET + "\n")
    assert f"redirect URI  {daemon.url}/ui/sign-in" in done.stdout, done.stderr
    assert "nobody" in done.stdout
    assert refusal(provider.attempt(daemon, provider.account("first"))) == (403, "no_role")
    assert "first@sso" not in daemon.cli("cluster", "people").stdout

    shown = daemon.cli_json("cluster", "sign-in", "--allow", "consumer=domain:Example.com", "--tokens-for", "1h")
    assert (shown["issuer"], shown["scopes"]) == (provider.issuer, ["openid", "email", "profile"])
    made = provider.sign_in(daemon, "first")
    caller = ask(daemon, "GET", "/v1/whoami", token=made["token"]).json()
    assert (caller["name"], caller["role"]) == ("first@sso", "consumer")
    assert caller["expires_at_utc"] == made["expires_at_utc"] == pytest.approx(time.time() + 3600, abs=120)
    assert re.search(r"first@sso +first@example.com +consumer", daemon.cli("cluster", "people").stdout)

    paths = ("/v1/cluster/sign-in", "/v1/events", "/v1/secrets?all=1", "/v1/export", "/v1/people", "/v1/tokens")
    everything = [daemon.request("GET", path)[1] for path in paths] + [daemon.log_path.read_bytes()]
    everything += [path.read_bytes() for path in daemon.data_dir.glob("log.db*")]
    assert not [each for each in everything if SECRET.encode() in each or made["token"].encode() in each]


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"issuer": "http://sso.invalid"}, "not an https URL"),
        ({"issuer": "{issuer}other"}, "status 404"),
        ({"issuer": "{localhost}"}, "names the issuer"),
        ({"client_id": "public"}, "belongs to the previous"),
        ({"allow": "root=group:ops"}, "ROLE=group:NAME"),
        ({"allow": "user=domain:*"}, "ROLE=group:NAME"),
        ({"page_urls": "http://gpu.invalid"}, "clear text"),
        ({"page_urls": "https://gpu.invalid/ui"}, "without a path"),
        ({"ca_pem": "text"}, "not a PEM certificate"),
        ({"key_seconds": 60}, "would lapse"),
    ],
)
def test_a_wrong_setting_is_refused_with_its_cause(daemon, provider, settings, said):
    urls = {"issuer": provider.issuer, "localhost": provider.issuer.replace("127.0.0.1", "localhost")}
    given = {key: value.format(**urls) if isinstance(value, str) else value for key, value in settings.items()}
    before = daemon.client().sign_in_settings()
    with pytest.raises(gl.InvalidRequest, match=said):
        daemon.client().set_sign_in(**given)
    assert daemon.client().sign_in_settings() == before


def test_a_public_client_needs_no_secret_and_a_wrong_secret_is_named(daemon, provider):
    provider.serve(daemon, client_secret="wrong")
    assert "client id or client secret" in provider.attempt(daemon, provider.account("public")).json()["message"]
    assert not provider.serve(daemon, client_id="public", client_secret="")["has_client_secret"]
    assert provider.sign_in(daemon, "public")["role"] == "consumer"


@pytest.mark.full
def test_only_the_log_has_the_providers_reason_for_refusing_the_secret(daemon, provider):
    provider.serve(daemon, client_secret="authentication")  # a word that the provider's description has

    def is_logged():
        refused = provider.attempt(daemon, provider.account("expired")).json()
        assert refused["message"].endswith("(invalid_client)")
        assert "sign_in.failed" in refused["hint"]
        return "client [hidden] failed" in daemon.log_path.read_text()

    wait_for(is_logged)


def test_a_private_ca_is_trusted_only_once_it_is_given(daemon, tmp_path):
    authority, keys = x509.new_authority("c-sso"), x509.new_key_pair()
    certificate = x509.issue(authority, "n-1", "c-sso", keys.public_pem, names=("127.0.0.1",))
    with running_provider(tmp_path, certificate + keys.private_pem) as provider:
        provider.trust = ssl.create_default_context(cadata=authority.certificate_pem)
        with pytest.raises(gl.InvalidRequest, match=r"not trusted.*--ca-file"):
            provider.serve(daemon)
        provider.serve(daemon, ca_pem=authority.certificate_pem)
        assert provider.sign_in(daemon, provider.account("private"))["name"] == "private@sso"


def spoiled(name, code, *marks, **fault):
    return pytest.param(fault, code, id=name, marks=marks)


@pytest.mark.parametrize(
    ("fault", "code"),
    [
        spoiled("signature", "wrong_signature", signer="stranger"),
        spoiled("unsigned", "wrong_algorithm", header={"alg": "none"}, signer="nobody"),
        spoiled("issuer", "wrong_issuer", claims={"iss": "https://sso.invalid/"}),
        spoiled("audience", "wrong_audience", claims={"aud": "public"}),
        spoiled("expired", "wrong_time", claims={"exp": 1000}),
        spoiled("subject", "wrong_subject", pytest.mark.full, claims={"sub": "not the userinfo's"}),
        spoiled("confused", "wrong_algorithm", pytest.mark.full, header={"alg": "HS256"}, signer="public key"),
        spoiled("unknown key", "wrong_signature", pytest.mark.full, header={"kid": "retired"}),
        spoiled("critical", "wrong_signature", pytest.mark.full, header={"crit": ["new"], "new": 1}),
        spoiled("future", "wrong_time", pytest.mark.full, claims={"nbf": 10**11}),
    ],
)
def test_a_wrong_id_token_is_refused_and_changes_nothing(daemon, provider, fault, code):
    before = daemon.client().people()
    with provider.fault({"token": fault}):
        assert refusal(provider.attempt(daemon, provider.account("spoiled"))) == (403, code)
    assert daemon.client().people() == before


def test_a_token_that_the_test_signs_again_unchanged_is_accepted(daemon, provider):
    with provider.fault({"token": {"claims": {"azp": "cluster"}, "header": {"vendor": "x" * 2000}}}):
        assert provider.sign_in(daemon, provider.account("resigned"))["role"] == "consumer"


@pytest.mark.full
def test_a_provider_that_signs_with_the_client_secret_is_refused(daemon, provider):
    provider.serve(daemon, client_id="hmac")
    assert refusal(provider.attempt(daemon, provider.account("hmac"))) == (403, "wrong_algorithm")


def test_a_code_works_once_and_only_with_its_verifier_and_nonce(daemon, provider):
    body = provider.begin(daemon, provider.account("once"))
    assert refusal(finish(daemon, body | {"verifier": "v" * 43})) == (403, "wrong_code")
    body = provider.begin(daemon, "once")
    assert finish(daemon, body).status_code == 201
    assert refusal(finish(daemon, body)) == (403, "wrong_code")

    started = ask(daemon, "POST", "/v1/sign-in/start", {"origin": daemon.url}).json()
    assert started["verifier"] not in started["url"]
    address = provider.authorize(re.sub("nonce=[^&]*", "nonce=another", started["url"]), "once")
    assert refusal(finish(daemon, finishing(started, address))) == (403, "wrong_nonce")


def test_an_unverified_email_matches_no_domain(daemon, provider):
    refused = provider.attempt(daemon, provider.account("unverified", email_verified=False))
    assert refusal(refused) == (403, "no_role")
    assert "no verified email" in refused.json()["message"]
    provider.account("unverified", email_verified=False, groups=["research"])
    assert provider.sign_in(daemon, "unverified")["role"] == "user"


def test_a_rotated_signing_key_works_at_once(daemon, provider):
    provider.sign_in(daemon, provider.account("rotation"))
    provider.set(key="2")
    assert provider.sign_in(daemon, "rotation")["name"] == "rotation@sso"


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"/token": "endless"}, "larger than 1 MiB"),
        ({"/me": "fail"}, "status 500"),
        pytest.param({"/jwks": "endless"}, "larger than 1 MiB", marks=pytest.mark.full),
        pytest.param({"/token": "redirect"}, "status 307", marks=pytest.mark.full),
        pytest.param({"/jwks": "hang"}, "did not answer within 10s", marks=pytest.mark.full),
    ],
)
def test_a_broken_provider_fails_the_sign_in_and_lowers_no_role(daemon, provider, fault, said):
    token = provider.sign_in(daemon, provider.account("outage", groups=["ops"]))["token"]
    with provider.fault(fault):
        failed = provider.attempt(daemon, "outage")
    assert refusal(failed) == (503, "provider_failed")
    assert said in failed.json()["message"]
    assert ask(daemon, "GET", "/v1/people", token=token).status_code == 200


def test_a_hung_provider_and_a_flooding_client_hold_up_nobody_else(make_daemon, provider):
    daemon = make_daemon().start()
    provider.serve(daemon)
    body, before = provider.begin(daemon, provider.account("patient")), provider.token_requests()
    with ThreadPoolExecutor(8) as pool:
        with provider.fault({"/token": "hang"}):
            flood = [pool.submit(finish, daemon, WRONG_CODE, "forged, flooder") for _ in range(8)]
            wait_for(lambda: provider.token_requests() >= before + PER_CLIENT_MAX)
        token = finish(daemon, body, "patient").json()["token"]
        assert ask(daemon, "POST", "/v1/tokens", {"role": "invoke"}, token).status_code == 201
        # The flooder gets a further slot only once one of its requests has timed out.
        requests = provider.token_requests() - before
        assert requests == PER_CLIENT_MAX + 1 or any(each.done() for each in flood)
        daemon.kill9()


def test_wrong_codes_add_nothing_to_the_raft_log_and_little_to_the_daemons(daemon):
    index, lines = daemon.by_leader()["index"], daemon.log_path.read_text().count("sign_in.failed")
    begun = time.monotonic()
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(lambda client: finish(daemon, WRONG_CODE, client), "abcd"))
    seconds = time.monotonic() - begun
    assert {each.status_code for each in responses} <= {403, 503}, json.dumps([each.text for each in responses])
    assert daemon.log_path.read_text().count("sign_in.failed") - lines <= 1 + seconds // 10
    assert daemon.by_leader()["index"] == index
