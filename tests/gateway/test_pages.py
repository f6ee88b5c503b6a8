"""What the gateway itself shows a browser. tests/ui/test_origins.py opens the sign-in in Chromium."""

from tests.gateway.harness import AUTHORIZED, Gateway, route

TAB = {"Accept": "text/html", "User-Agent": "Mozilla/5.0", "Sec-Fetch-Dest": "document"}
MARKUP = "<img src=x>"


def test_a_service_does_not_pass_for_a_notebook_by_its_name(gateway, web):
    gateway.set_routes(
        route("notebook-ann", web.port, owner=MARKUP), route("notebook-bob", web.port, owner="bob", is_notebook=True)
    )
    impostor = gateway.get("/s/notebook-ann/", TAB).body
    assert b"This service belongs to <b>&lt;img src=x&gt;</b>" in impostor
    assert b"This notebook" not in impostor
    real = gateway.get("/s/notebook-bob/", TAB).body
    assert b"This notebook belongs to <b>bob</b>" in real
    assert b"token create" not in real


def test_a_wrong_key_gets_a_form_that_still_names_the_owner(gateway, web):
    gateway.set_routes(route("mine", web.port, owner="ann"), route("tool", web.port, owner="bob"))
    page = gateway.request("POST", "/.gpulayer/sign-in", "key=gpl_wrong&next=/s/tool/", {})
    assert page.status == 401
    for part in (b"That key is unknown", b"belongs to <b>bob</b>", b'data-submit="click"'):
        assert part in page.body


def test_only_a_browsers_tab_gets_a_refusal_as_a_page(gateway):
    gateway.set_routes(route("lab", owner="ann", is_notebook=True, is_parked=True, why_parked=MARKUP))
    page = gateway.get("/s/lab/", TAB | AUTHORIZED)
    assert (page.status, page.headers["Retry-After"]) == (503, "5")
    assert b"This notebook is stopped" in page.body
    assert MARKUP.encode() not in page.body
    assert page.headers["Content-Security-Policy"].startswith("default-src 'none'")
    assert "script-src" not in page.headers["Content-Security-Policy"]
    assert b"Nothing runs at this address" in gateway.get("/s/gone/", TAB).body

    for headers in ({}, {"Accept": "text/html"}, TAB | {"Sec-Fetch-Dest": "empty"}):
        assert gateway.get("/s/lab/", headers | AUTHORIZED).json["code"] == "service_parked"
    assert gateway.get("/v1/models", TAB).json["error"]["code"] == "missing_api_key"


def test_a_tab_is_not_left_blank_while_a_notebook_waits(gateway, web):
    gateway.set_routes(route("lab", is_notebook=True), route("app", hold_seconds=0))
    page = gateway.get("/s/lab/", TAB | AUTHORIZED)
    assert page.status == 503
    assert b"This notebook is waiting" in page.body
    assert b"This service is not available" in gateway.get("/s/app/", TAB | AUTHORIZED).body

    gateway.set_routes(route("lab", is_notebook=True, hold_seconds=0))
    assert gateway.get("/s/lab/", AUTHORIZED).json["code"] == "no_ready_replica"
    gateway.set_routes(route("lab", web.port, is_notebook=True))
    assert gateway.get("/s/lab/", TAB | AUTHORIZED).status == 200


def test_a_page_behind_a_proxy_does_not_link_to_a_nodes_own_address(tmp_path):
    gateway = Gateway(tmp_path, public_url="https://gpu.test")
    try:
        gateway.set_routes(sign_in_url="https://node.test:7450")
        assert b"href" not in gateway.get("/s/gone/", TAB).body
        assert gateway.get("/.gpulayer/home", TAB).status == 404
        gateway.set_routes(sign_in_url="https://gpu.test")
        assert gateway.get("/.gpulayer/home", TAB).headers["Location"] == "https://gpu.test/ui"
        assert b'href="https://gpu.test/ui/notebook"' in gateway.get("/s/gone/", TAB).body
    finally:
        gateway.end()
