"""A real OpenID Connect provider on loopback (provider.mjs), and a person who signs in at it without a browser."""

import json
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import httpx
import pytest

from tests.cache import CACHE
from tests.integration.daemon import SECONDS_MAX, Daemon, wait_for

PREFIX = CACHE / "oidc-provider"
NODE = shutil.which("node")
SECRET = "s3cret +/%:& of the client, long enough for HS256"
RULES = ["consumer=domain:example.com", "user=group:research", "admin=group:ops"]


class Provider:
    def __init__(self, directory: Path, tls: str = "") -> None:
        self.path, self.output = directory / "provider.json", directory / "provider.log"
        self.settings: dict[str, Any] = {"redirect_uris": ["http://127.0.0.1/"], "accounts": {}, "key": "1"}
        self.set(fault={}, tls=tls)
        self.issuer = ""
        self.trust: ssl.SSLContext | bool = True

    def set(self, **settings: Any) -> None:
        self.settings |= settings
        (new := self.path.with_suffix(".new")).write_text(json.dumps(self.settings))
        new.replace(self.path)

    def account(self, subject: str, **claims: Any) -> str:
        """Create or replace an account, by default with a verified address at example.com."""
        claims = {"email": f"{subject}@example.com", "email_verified": True, **claims}
        self.set(accounts=self.settings["accounts"] | {subject: claims})
        return subject

    @contextmanager
    def fault(self, fault: dict[str, Any]) -> Iterator[None]:
        self.set(fault=fault)
        try:
            yield
        finally:
            self.set(fault={})

    def token_requests(self) -> int:
        return self.output.read_text().count("token request")

    def serve(self, daemon: Daemon, **settings: Any) -> dict[str, Any]:
        """Do what an admin does: configure the cluster, and register its redirect URIs."""
        usual = {"issuer": self.issuer, "client_id": "cluster", "client_secret": SECRET, "allow": RULES}
        made = daemon.client().set_sign_in(**usual | settings)
        self.set(redirect_uris=made["redirect_uris"])
        return made

    def authorize(self, url: str, subject: str) -> str:
        """Log in at the provider, and return the address to which it sends the browser."""
        with httpx.Client(timeout=SECONDS_MAX, trust_env=False, verify=self.trust) as browser:
            response = browser.get(url)
            while True:
                assert response.next_request is not None, response.text
                if (target := response.next_request.url).path == "/ui/sign-in":
                    return str(target)
                is_form = target.path.startswith("/interaction/")
                response = browser.post(target, data={"login": subject}) if is_form else browser.get(target)

    def begin(self, daemon: Daemon, subject: str) -> dict[str, str]:
        """Return the body that finishes a sign-in."""
        started = ask(daemon, "POST", "/v1/sign-in/start", {"origin": daemon.url}).raise_for_status().json()
        return finishing(started, self.authorize(started["url"], subject))

    def attempt(self, daemon: Daemon, subject: str) -> httpx.Response:
        return finish(daemon, self.begin(daemon, subject))

    def sign_in(self, daemon: Daemon, subject: str) -> dict[str, Any]:
        response = self.attempt(daemon, subject)
        assert response.status_code == 201, response.text
        return response.json()


def finishing(started: dict[str, str], address: str) -> dict[str, str]:
    query = parse_qs(urlsplit(address).query)
    assert query["state"] == [started["state"]]
    return {"code": query["code"][0], "verifier": started["verifier"], "origin": started["origin"]}


def finish(daemon: Daemon, body: dict[str, str], client: str = "") -> httpx.Response:
    return ask(daemon, "POST", "/v1/sign-in/finish", body, **({"X-Forwarded-For": client} if client else {}))


def ask(daemon: Daemon, method: str, path: str, body: object = None, token: str = "", **headers: str) -> httpx.Response:
    """Send a request to the daemon's TCP port."""
    headers |= {"Authorization": f"Bearer {token}"} if token else {}
    with httpx.Client(timeout=SECONDS_MAX, trust_env=False, verify=False) as client:  # plain HTTP needs no CAs
        return client.request(method, daemon.url + path, json=body, headers=headers)


@contextmanager
def running_provider(directory: Path, tls: str = "") -> Iterator[Provider]:
    """`tls` is a certificate with its key."""
    if NODE is None or not (PREFIX / "node_modules" / "oidc-provider").exists():
        pytest.skip("Node.js or npm's oidc-provider is not installed; .ci/run installs them")
    provider = Provider(directory, tls)
    command = [NODE, Path(__file__).with_suffix(".mjs"), PREFIX, provider.path]
    with provider.output.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:

        def issuer() -> str:
            assert process.poll() is None, provider.output.read_text()
            return next((line for line in provider.output.read_text().splitlines() if line.startswith("http")), "")

        try:
            provider.issuer = wait_for(issuer)
            yield provider
        finally:
            process.kill()
