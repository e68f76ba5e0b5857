"""Tokens and single sign-on with the OpenID Connect server oauth2-mock-server."""

import base64
import json
import subprocess
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
from harness.authority import Authority
from harness.logins import broker, serving
from harness.management import DEADLINE_S, Api
from harness.page import opened
from harness.servers import free_port, have
from harness.switches import missing_tool
from playwright.sync_api import expect

OAUTH = {"auth_backends.2": "oauth2", "auth_oauth2.resource_server_id": "mq"}
KEY_TYPES = {
    "RS256": ["rsa", {"modulusLength": 2048}],
    "PS512": ["rsa", {"modulusLength": 2048}],
    "ES256": ["ec", {"namedCurve": "P-256"}],
    "ES384": ["ec", {"namedCurve": "P-384"}],
    "EdDSA": ["ed25519", {}],
}
GENERATE = """
const pair = require("crypto").generateKeyPairSync(...JSON.parse(process.argv[1]));
console.log(JSON.stringify([pair.privateKey.export({format: "jwk"}), pair.publicKey.export({type: "spki", format: "pem"})]));
"""


class Provider:
    """Each run has a new signing key, unless keys are given."""

    def __init__(self):
        self.port = free_port()
        self.url, self.context, self.options = f"http://127.0.0.1:{self.port}", None, []

    def running(self):
        return serving(["oauth2-mock-server", "-a", "127.0.0.1", "-p", self.port, *self.options], self.port)

    def token(self, aud="mq"):
        form = urlencode({"grant_type": "client_credentials", "scope": "mq.read:*/*", "aud": aud}).encode()
        with urlopen(f"{self.url}/token", form, DEADLINE_S, context=self.context) as response:
            return json.load(response)["access_token"]


@pytest.fixture
def provider():
    if not have("oauth2-mock-server"):
        missing_tool("oauth2-mock-server is not installed")
    return Provider()


def test_keys_are_discovered_and_rotated(launch, provider, tmp_path):
    authority = Authority(tmp_path, "provider")
    certificate, key = authority.sign("/CN=localhost", "subjectAltName=IP:127.0.0.1,DNS:localhost")
    provider.url, provider.context = provider.url.replace("http", "https"), authority.trust()
    provider.options = ["-c", certificate, "-k", key]
    settings = {**OAUTH, "auth_oauth2.issuer": provider.url}
    with broker(launch, {**settings, "auth_oauth2.https.cacertfile": authority.pem}) as node:
        with provider.running():
            old = provider.token()
            assert [node.login("", token) for token in (old, provider.token("other"), old[:-8])] == [200, 403, 403]
            with broker(launch, settings) as distrustful:
                assert distrustful.login("", old) == 403
                assert not node.is_leveret or "certificate" in distrustful.backend("oauth2")["failure"]
        assert node.login("", old) == 200
        with provider.running():
            assert [node.login("", token) for token in (provider.token(), old)] == [200, 403]
        assert "eyJ" not in node.server.log()


@pytest.mark.leveret_only
def test_every_key_type_verifies_from_jwks_and_from_pem(launch, provider, tmp_path):
    files = {}
    for name, kind in KEY_TYPES.items():
        jwk, pem = json.loads(subprocess.check_output(["node", "-e", GENERATE, json.dumps(kind)]))
        (tmp_path / f"{name}.json").write_text(json.dumps({**jwk, "kid": name, "alg": name}))
        (tmp_path / f"{name}.pem").write_text(pem)
        provider.options += ["--jwk", tmp_path / f"{name}.json"]
        files[f"auth_oauth2.signing_keys.{name}"] = tmp_path / f"{name}.pem"
    with provider.running():
        # The server uses its keys in turn.
        tokens = [provider.token() for _ in KEY_TYPES]
        used = [json.loads(base64.urlsafe_b64decode(token.split(".")[0] + "=="))["alg"] for token in tokens]
        assert sorted(used) == sorted(KEY_TYPES)
        for keys in ({"auth_oauth2.jwks_uri": f"{provider.url}/jwks"}, files):
            with broker(launch, {**OAUTH, **keys}) as node:
                assert [node.login("", token) for token in tokens] == [200] * len(tokens)
        with broker(launch, {**OAUTH, **files, "auth_oauth2.algorithms.1": "ES256"}) as node:
            assert [name for name, token in zip(used, tokens, strict=True) if node.login("", token) == 200] == ["ES256"]


@pytest.mark.leveret_only
def test_page_signs_on_renews_and_signs_out(launch, provider, chromium):
    settings = {
        **OAUTH,
        "auth_oauth2.issuer": provider.url,
        # This server puts no audience into a user's token, and takes the scopes from the token request.
        "auth_oauth2.verify_aud": "false",
        "management.oauth_token_endpoint_params.scope": "mq.tag:administrator",
        "management.oauth_enabled": "true",
        "management.oauth_client_id": "page",
        "management.oauth_client_secret": "s3cret",
    }
    with provider.running(), broker(launch, settings) as node, opened(chromium, node.api.port) as page:
        tab, anyone = page.tab, Api(node.api.port, None)
        assert b"s3cret" not in anyone.send("GET", "/oauth/settings").body
        button = tab.get_by_role("button", name="Single sign-on")
        tab.goto(f"{page.base}js/oidc-oauth/login-callback.html?code=other&state=other")
        expect(tab.get_by_role("alert").filter(has_text="not started in this tab")).to_be_visible()
        tab.evaluate("""() => sessionStorage.setItem("leveret-sso-pending", '{"state": "s"}')""")
        tab.goto(f"{page.base}js/oidc-oauth/login-callback.html?error=denied&error_description=<b>why&state=s")
        expect(tab.get_by_role("alert").filter(has_text="denied: <b>why")).to_be_visible()
        tab.goto(f"{page.base}#/users")
        expect(button).to_be_visible()
        expect(tab.get_by_label("Password")).to_be_hidden()
        button.click()
        page.ready("users")
        expect(tab.locator("#who")).to_have_text("johndoe")
        expect(page.row("oauth2")).to_contain_text("ok")
        assert tab.url == f"{page.base}#/users"
        with tab.expect_response("**/oauth/step") as renewal:
            tab.evaluate("""() => sessionStorage.setItem("leveret-sso",
                JSON.stringify({...JSON.parse(sessionStorage.getItem("leveret-sso")), renewAt: 0}))""")
        assert renewal.value.ok and "refresh_token" in renewal.value.request.post_data_json
        with tab.expect_request("**/endsession?*"):
            tab.get_by_role("button", name="Log out").click()
        expect(button).to_be_visible()
        assert page.problems == []
        assert "eyJ" not in node.server.log() and "s3cret" not in node.server.log()
