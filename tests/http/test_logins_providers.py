"""The HTTP client of the backends, and the requests that identity providers expect of single sign-on."""

import json
from contextlib import contextmanager
from urllib.parse import parse_qs, urlsplit

import pytest
from harness.federation import until
from harness.logins import broker, service_settings, web_service
from harness.management import Api

CALLBACK = "https://mq.test/js/oidc-oauth/login-callback.html"


@contextmanager
def backed_by(launch, answer, method="post"):
    with web_service(answer) as url:
        settings = {"auth_backends.2": "http", "auth_http.http_method": method, **service_settings(url)}
        with broker(launch, settings) as node:
            yield node


def test_checks_share_connections_and_follow_redirects(launch):
    connections = set()

    def answer(request):
        connections.add(request)
        if not request.route.endswith("/"):
            return 307, f"http://{request.headers['Host']}{request.route}/"
        return 200, "allow" if request.parameters["username"] == "app" else "deny"

    with backed_by(launch, answer) as node:
        ch = node.open("app", "pw").channel()
        ch.confirm()
        for key in range(100):
            ch.publish("amq.topic", str(key))
            ch.settled()
        assert len(connections) <= 3


@pytest.mark.leveret_only
def test_password_is_in_no_url_by_default(launch):
    seen = []

    def answer(request):
        seen.append((request.command, request.path, request.parameters.get("password")))
        return 200, "allow"

    with web_service(answer) as url, broker(launch, {"auth_backends.2": "http", **service_settings(url)}) as node:
        assert node.login("app", "s3cret") == 200
    assert seen[0] == ("POST", "/user", "s3cret")


@pytest.mark.leveret_only
def test_request_is_repeated_if_the_service_closes_a_reused_connection(launch):
    used = set()
    with backed_by(launch, lambda request: None if request in used else used.add(request) or (200, "allow")) as node:
        assert [node.login("app", "pw") for _ in range(3)] == [200] * 3


@pytest.mark.leveret_only
@pytest.mark.parametrize("method", ["get", "post"])
def test_password_stays_at_its_origin(launch, method):
    leaked = []

    def answer(request):
        user = request.parameters["username"]
        return (307, request.path) if user == "loop" else (int(user), other + request.path)

    with web_service(leaked.append) as other, backed_by(launch, answer, method) as node:
        for user in ("301", "302", "303", "307", "308", "loop"):
            assert node.login(user, "s3cret") == 403
            assert ("5 redirects" if user == "loop" else other) in node.backend("http")["failure"]
        assert not leaked and "s3cret" not in node.server.log()


def provider(request):
    """Issues tokens by Entra ID's rule: only a single-page application sends `Origin`, and it must."""
    given, origin = request.parameters, request.headers["Origin"]
    if "Authorization" in request.headers:
        return 400, ""
    if request.route == "/discovery":
        return 200, json.dumps({f"{n}_endpoint": f"http://{request.headers['Host']}/{n}" for n in ("token", "authorization")})
    if given.get("code") == "stale-code":
        return 400, json.dumps({"error": "invalid_grant", "error_description": f"expired\r\n{given}" + "x" * 9000})
    if origin != ("https://mq.test" if given["client_id"] == "spa" else None):
        return 400, json.dumps({"error": "invalid_request", "error_description": "wrong use of cross-origin requests"})
    return 200, json.dumps({"access_token": "granted"})


@pytest.fixture(scope="module")
def page(launch):
    """A node with a resource server for each kind of client. Discovery is redirected to another origin."""
    with web_service(provider) as url, web_service(lambda _: (302, f"{url}/discovery")) as issuer:
        settings = {
            "auth_backends.2": "oauth2",
            "auth_oauth2.issuer": issuer.replace("//", "//user:password@"),
            "auth_oauth2.resource_servers.any.verify_aud": "false",
            "management.oauth_enabled": "true",
            "management.oauth_resource_servers.web.oauth_client_secret": "s3cret",
            "management.oauth_resource_servers.web.oauth_authorization_endpoint_params.audience": "api",
            "management.oauth_resource_servers.native.oauth_authorization_endpoint_params.audience": "none",
        }
        for name in ("spa", "web", "native", "any"):
            settings[f"auth_oauth2.resource_servers.{name}.id"] = name
            settings[f"management.oauth_resource_servers.{name}.oauth_client_id"] = name
        with broker(launch, settings) as node:
            yield node


def step(node, resource, **fields):
    request = {"resource": resource, "redirect_uri": CALLBACK, **fields}
    return Api(node.api.port, None).send("POST", "/oauth/step", request).json


@pytest.mark.leveret_only
@pytest.mark.parametrize("client", ["spa", "web", "native"])
def test_each_kind_of_client_gets_and_renews_a_token(page, client):
    for grant in ({"code": "fresh", "verifier": "v"}, {"refresh_token": "r"}):
        assert step(page, client, **grant) == {"access_token": "granted"}


@pytest.mark.leveret_only
def test_authorization_request_names_the_audience(page):
    queries = [parse_qs(urlsplit(step(page, client)["url"]).query) for client in ("spa", "web", "native", "any")]
    assert [query.get("audience") for query in queries] == [["spa"], ["api"], None, None]


@pytest.mark.leveret_only
def test_reason_of_a_refusal_is_shown_without_secrets(page):
    reason = step(page, "web", code="stale-code", verifier="v")["reason"]
    assert "invalid_grant: expired" in reason and "\n" not in reason and len(reason) < 600
    until(lambda: "invalid_grant: expired" in page.server.log(), "the reason is logged")
    assert not any(secret in reason + page.server.log() for secret in ("s3cret", "stale-code"))
