"""The gateway keeps the pages of different owners apart. tests/ui/test_origins.py shows the effect in a browser."""

from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from tests.gateway.harness import AUTHORIZED, KEY, key_of, route

BROWSER = {"Accept": "text/html", "User-Agent": "Mozilla/5.0"}
NEW_TAB = BROWSER | {"Upgrade-Insecure-Requests": "1"}


@pytest.fixture
def two_owners(gateway, web):
    gateway.set_routes(
        route("mine", web.port, owner="alice"),
        route("lab", web.port, owner="alice", keeps_prefix=True),
        route("demo", web.port, owner="bob", is_public=True, models=("m",)),
        keys=[key_of("gpl_bob", owner="bob")],
    )
    return gateway


def sign_in(gateway, name, key=KEY, cookies=()):
    form = urlencode({"key": key, "next": f"/s/{name}/"})
    response = gateway.request("POST", "/.gpulayer/sign-in", form, {"Cookie": "; ".join(cookies)})
    return [each.partition(";")[0] for each in response.headers.get_all("Set-Cookie", [])]


def is_sandboxed(response):
    assert response.status == 200
    return "sandbox" in response.headers.get("Content-Security-Policy", "")


def test_a_key_that_was_typed_is_kept_for_30_days_and_that_of_a_link_until_the_browser_closes(two_owners):
    for more, is_kept in (("", True), ("&is_link=1", False)):
        response = two_owners.request("POST", "/.gpulayer/sign-in", f"key={KEY}&next=/s/mine/{more}", {})
        assert ["Max-Age=2592000" in each for each in response.headers.get_all("Set-Cookie")] == [is_kept, is_kept]


def test_a_cookie_counts_only_with_its_own_claim_and_none_of_another_owner(two_owners):
    key, claim = sign_in(two_owners, "mine")
    response = two_owners.get("/s/mine/", {"Cookie": f"{key}; {claim}"})
    assert not is_sandboxed(response)
    assert "cookie" not in response.seen_headers
    for claims in ("", key, sign_in(two_owners, "mine", "gpl_bob")[1], f"{claim}; {sign_in(two_owners, 'demo')[1]}"):
        for sign in ({"User-Agent": "Mozilla/5.0"}, {"Sec-Fetch-Site": "same-origin"}, {"Accept-Language": ""}):
            assert two_owners.get("/s/mine/", sign | {"Cookie": f"{key}; {claims}"}).status == 401


@pytest.mark.parametrize("is_revoked", [True, False], ids=["revoked", "expired"])
def test_the_claim_of_a_key_that_has_ended_keeps_nobody_out_and_is_deleted(gateway, web, is_revoked):
    services = route("hers", web.port, owner="alice"), route("his", web.port, owner="bob")
    hers, his = key_of("gpl_alice", owner="alice"), key_of("gpl_bob", owner="bob")
    gateway.set_routes(*services, keys=[hers, his])
    _, claim = sign_in(gateway, "hers", "gpl_alice")
    assert not sign_in(gateway, "his", "gpl_bob", [claim])

    gateway.set_routes(*services, keys=[his] if is_revoked else [his, replace(hers, expires_at_utc=1.0)])
    deleted, *cookies = sign_in(gateway, "his", "gpl_bob", [claim])
    assert deleted == "gpulayer_claim_hers="
    assert not is_sandboxed(gateway.get("/s/his/", BROWSER | {"Cookie": "; ".join([claim, *cookies])}))


def test_a_claim_from_before_an_upgrade_still_counts(two_owners):
    key, claim = sign_in(two_owners, "mine")
    without_id = claim.partition(":")[0]
    assert not is_sandboxed(two_owners.get("/s/mine/", BROWSER | {"Cookie": f"{key}; {without_id}"}))
    assert not sign_in(two_owners, "demo", "", [without_id])


def test_operators_count_as_one_owner_but_not_as_a_user(gateway, web):
    gateway.set_routes(
        route("local", web.port, owner="root", is_by_operator=True),
        route("laptop", web.port, owner="token:a", is_by_operator=True),
        route("tool", web.port, owner="bob"),
    )
    cookies = sign_in(gateway, "local")
    cookies += sign_in(gateway, "laptop", cookies=cookies)
    assert not is_sandboxed(gateway.get("/s/laptop/", BROWSER | {"Cookie": "; ".join(cookies)}))
    assert not sign_in(gateway, "tool", cookies=cookies)


def test_a_script_may_send_its_key_as_a_cookie(two_owners):
    assert two_owners.get("/s/mine/", {"Cookie": f"gpulayer_key={KEY}"}).status == 200


def test_a_public_app_leaves_the_sandbox_only_in_a_browser_that_is_its_owners(two_owners):
    assert b"belongs to <b>bob</b>" in two_owners.get("/s/demo/", NEW_TAB).body
    assert is_sandboxed(two_owners.get("/s/demo/", NEW_TAB | {"Sec-Fetch-Dest": "iframe"}))
    for cookies in (sign_in(two_owners, "demo", ""), sign_in(two_owners, "demo.0", "gpl_bob")[1:]):
        assert not is_sandboxed(two_owners.get("/s/demo/", NEW_TAB | {"Cookie": "; ".join(cookies)}))
        assert not sign_in(two_owners, "mine", cookies=cookies)
    mine = sign_in(two_owners, "mine")
    assert is_sandboxed(two_owners.get("/s/demo/", NEW_TAB | {"Cookie": mine[1]}))
    assert not sign_in(two_owners, "demo", "", mine)
    assert not sign_in(two_owners, "mine", "")
    assert two_owners.request("POST", "/.gpulayer/sign-in", "next=/s/demo/", {"Origin": "null"}).status == 400


def test_a_browser_signs_in_to_the_services_of_one_owner(two_owners):
    cookies = sign_in(two_owners, "mine")
    assert sign_in(two_owners, "lab", cookies=cookies)
    assert not sign_in(two_owners, "demo", "gpl_bob", cookies)
    assert b'data-submit="click"' in two_owners.get("/s/mine/", BROWSER).body


@pytest.mark.parametrize("path", ["/s/demo/", "/s/demo.0/", "/v1/page?model=m"])
def test_every_shared_path_to_another_owners_page_is_sandboxed(two_owners, path):
    assert is_sandboxed(two_owners.get(path, {}))
    assert is_sandboxed(two_owners.get(path, {"Host": "gone.gpu.test"}))
    assert not is_sandboxed(two_owners.get(path, {"Host": "demo.gpu.test"}))


@pytest.mark.parametrize("other", [{"owner": "bob"}, {"owner": "alice", "is_public": True}])
def test_nothing_is_sandboxed_without_another_owners_sign_in(gateway, web, other):
    gateway.set_routes(route("demo", web.port, owner="bob", is_public=True), route("other", web.port, **other))
    assert "Content-Security-Policy" not in gateway.get("/s/demo/", BROWSER).headers


@pytest.mark.parametrize("name", ["Set-Cookie", "Clear-Site-Data", "Service-Worker-Allowed"])
def test_a_sandboxed_response_cannot_change_the_origins_state(two_owners, name):
    raw = f"HTTP/1.1 200 OK\r\n{name}: a\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    assert name not in two_owners.request("POST", "/s/demo/raw", raw, BROWSER).headers
    assert name in two_owners.request("POST", "/s/demo/raw", raw, {}).headers


def test_only_a_browser_is_sent_to_the_services_host_name(two_owners):
    browser = BROWSER | {"Host": "node:7452"}
    assert two_owners.get("/s/mine/a?b", browser).headers["Location"] == "//mine.gpu.test:7452/a?b"
    assert two_owners.get("/s/lab/a", browser).headers["Location"] == "//lab.gpu.test:7452/s/lab/a"
    assert two_owners.get("/s/demo.0/", browser).status == 200
    for headers in (BROWSER, browser | AUTHORIZED, browser | {"User-Agent": "Java/17"}):
        assert two_owners.get("/s/demo/", headers).status == 200
