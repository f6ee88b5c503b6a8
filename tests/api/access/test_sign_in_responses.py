"""Set up single sign-on and sign in, with a provider that answers in process."""

import json
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest
from joserfc import jwk, jwt

from tests.api.lab import DAY, HOUR, START_UTC, Client, Lab

ISSUER = "https://id.example"
ORIGIN = "https://gpus.example"
SETTINGS = {"issuer": ISSUER, "client_id": "gpus", "allow": ["user=domain:example.org"]}
DISCOVERY = "/.well-known/openid-configuration"
KEY = jwk.ECKey.generate_key("P-256", {"kid": "k1"})


class Provider:
    def __init__(self):
        self.requests = []
        self.discovery = {
            "issuer": ISSUER,
            "authorization_endpoint": f"{ISSUER}/authorize",
            "token_endpoint": f"{ISSUER}/token",
            "jwks_uri": f"{ISSUER}/keys",
        }
        self.replies = {DISCOVERY: (200, self.discovery), "/keys": (200, {"keys": ["junk", KEY.as_dict()]})}

    def respond(self, request):
        self.requests.append(request)
        if request.url.path not in self.replies:
            raise httpx.ConnectError("refused")
        status, document = self.replies[request.url.path]
        return httpx.Response(status, stream=httpx.ByteStream(json.dumps(document).encode()))


@pytest.fixture
def provider(monkeypatch):
    provider = Provider()
    transport = httpx.MockTransport(provider.respond)
    monkeypatch.setattr("gpulayer.api.sign_in.provider._new_client", lambda *_: httpx.AsyncClient(transport=transport))
    return provider


@pytest.fixture
def lab():
    lab = Lab()
    lab.shows_commands_whole = False
    return lab


def sign_in(lab, provider, *, node="gpu1", key=KEY, reply=None, **claims):
    browser = Client(lab, "browser", "", node)
    started = browser.quietly.post("/v1/sign-in/start", {"origin": ORIGIN})
    nonce = parse_qs(urlsplit(started["url"]).query)["nonce"][0]
    usual = {"iss": ISSUER, "aud": "gpus", "sub": "1", "iat": START_UTC, "exp": START_UTC + HOUR, "nonce": nonce}
    person = {"email": "dora@example.org", "email_verified": True}
    given = {name: value for name, value in (usual | person | claims).items() if value is not None}
    id_token = jwt.encode({"alg": "ES256", "kid": "k1"}, given, key)
    provider.replies["/token"] = reply or (200, {"id_token": id_token, "access_token": "access"})
    return browser.post("/v1/sign-in/finish", {"code": "CODE", "verifier": started["verifier"], "origin": ORIGIN})


def test_the_settings_change_one_by_one_and_a_secret_stays_with_its_client(lab, provider, snapshot):
    path = "/v1/cluster/sign-in"
    lab.ada.get(path)
    lab.ada.post(path, {"issuer": ISSUER})
    lab.ada.post(path, {"client_id": "gpus"})
    lab.ada.post(path, {**SETTINGS, "issuer": ISSUER + DISCOVERY, "client_secret": "s3cret"})
    lab.ada.post(path, {"page_urls": [ORIGIN, ORIGIN + "/"], "groups_claim": "teams", "token_seconds": HOUR})
    for body in (
        {"client_id": "other"},
        {"page_urls": ["http://gpus.example"]},
        {"token_seconds": 2 * HOUR, "key_seconds": HOUR},
        {"issuer": "http://id.example"},
        {"issuer": f"{ISSUER}?tenant=1"},
        {"ca_pem": "-----BEGIN PRIVATE KEY-----"},
    ):
        lab.ada.post(path, body)
    assert len(provider.requests) == 1
    lab.ada.post(path, {"client_id": "other", "client_secret": ""}, only=("client_id", "has_client_secret"))
    lab.bob.at("gpu2").get("/v1/sign-in")
    lab.ada.delete(path)
    lab.bob.get("/v1/sign-in")
    lab.bob.post("/v1/sign-in/start", {"origin": ORIGIN})
    assert lab.transcript == snapshot


def test_a_provider_that_cannot_be_used_is_refused_with_the_reason(lab, provider, snapshot):
    for reply in (
        (404, {}),
        (200, []),
        (200, provider.discovery | {"issuer": "https://other.example"}),
        (200, provider.discovery | {"token_endpoint": "http://id.example/token"}),
        (200, provider.discovery | {"jwks_uri": None}),
        (200, provider.discovery | {"response_types_supported": ["token"]}),
        (200, provider.discovery | {"id_token_signing_alg_values_supported": ["HS256"]}),
    ):
        provider.replies[DISCOVERY] = reply
        lab.ada.post("/v1/cluster/sign-in", SETTINGS)
    del provider.replies[DISCOVERY]
    lab.ada.post("/v1/cluster/sign-in", SETTINGS)
    assert lab.transcript == snapshot


@pytest.mark.parametrize(
    ("secret", "methods", "authorization", "credentials"),
    [
        (None, [], None, {"client_id": ["gpus"]}),
        ("s 1", [], "Basic Z3B1czpzKzE=", {}),
        ("s 1", ["client_secret_post", "client_secret_basic"], "Basic Z3B1czpzKzE=", {}),
        ("s 1", ["client_secret_post"], None, {"client_id": ["gpus"], "client_secret": ["s 1"]}),
    ],
)
def test_the_cluster_authenticates_as_the_provider_asks(lab, provider, secret, methods, authorization, credentials):
    provider.discovery["token_endpoint_auth_methods_supported"] = methods
    lab.ada.quietly.post("/v1/cluster/sign-in", {**SETTINGS, "client_secret": secret})
    assert sign_in(lab, provider)["role"] == "user"
    exchange = next(each for each in provider.requests if each.url.path == "/token")
    form = parse_qs(exchange.content.decode())
    del form["code_verifier"]
    usual = {"grant_type": ["authorization_code"], "code": ["CODE"], "redirect_uri": [f"{ORIGIN}/ui/sign-in"]}
    assert (exchange.method, exchange.headers.get("authorization")) == ("POST", authorization)
    assert form == usual | credentials


def test_a_person_who_has_signed_in_is_listed_and_loses_the_role_that_no_rule_gives(lab, provider, snapshot):
    lab.ada.quietly.post("/v1/cluster/sign-in", SETTINGS)
    dora = Client(lab, "dora", sign_in(lab, provider, node="gpu2")["token"])
    dora.post("/v1/tokens", {"role": "invoke", "lasts_seconds": 5 * DAY}, only=("user", "expires_at_utc"))
    dora.post("/v1/tokens", {"role": "agent", "lasts_seconds": 5 * DAY}, only=("expires_at_utc", "notes"))
    people = lab.ada.get("/v1/people", only=("people",))["people"]
    for owner in ("root", "dora"):
        lab.ada.post(f"/v1/people/{people[0]['name']}/link", {"owner": owner})
    sign_in(lab, provider, email="dora@other.example")
    sign_in(lab, provider, sub="2", email="erik@other.example")
    assert lab.transcript == snapshot


def test_the_email_comes_from_userinfo_if_the_token_lacks_it(lab, provider, snapshot):
    provider.discovery["userinfo_endpoint"] = f"{ISSUER}/userinfo"
    lab.ada.quietly.post("/v1/cluster/sign-in", SETTINGS)
    sign_in(lab, provider, email=None, email_verified=None)
    provider.replies["/userinfo"] = 200, {"sub": "1", "email": "dora@example.org", "email_verified": True}
    sign_in(lab, provider, email=None, email_verified=None)
    assert provider.requests[-1].headers["authorization"] == "Bearer access"
    assert lab.transcript == snapshot


def test_a_failed_sign_in_says_what_the_provider_has_refused(lab, provider, snapshot):
    lab.ada.quietly.post("/v1/cluster/sign-in", SETTINGS)
    for reply in (
        (400, {"error": "invalid_grant"}),
        (400, {"error": "invalid_client"}),
        (401, {"error": "Not a code"}),
        (500, {"error": "server_error", "error_description": "the database is down"}),
        (502, "Bad Gateway"),
        (200, {}),
        (200, {"id_token": "opaque"}),
    ):
        sign_in(lab, provider, reply=reply)
    sign_in(lab, provider, key=jwk.ECKey.generate_key("P-256"))
    lab.lose_leader()
    Client(lab, "browser", "", "gpu2").get("/v1/sign-in")
    assert lab.transcript == snapshot
