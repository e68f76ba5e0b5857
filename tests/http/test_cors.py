"""`management.cors`, as a browser enforces it."""

import pytest
from harness.logins import web_service
from harness.management import start

pytestmark = pytest.mark.leveret_only

PUT = """([url, login]) => fetch(url, {method: "PUT", body: "{}", credentials: "include", headers: {authorization: `Basic ${btoa(login)}`, "content-type": "application/json"}})
  .then((response) => response.status, () => "blocked")"""


def test_only_pages_of_an_allowed_origin_use_the_api(launch, chromium):
    with web_service(lambda _: (200, "<!doctype html>")) as allowed, web_service(lambda _: (200, "<!doctype html>")) as other:
        server, api, _ = start(launch, **{"management.cors.allow_origins.1": allowed, "management.cors.max_age": 60})
        with server, chromium.new_page() as tab:
            for site, status in (other, "blocked"), (allowed, 201):
                tab.goto(site)
                assert tab.evaluate(PUT, [f"http://127.0.0.1:{api.port}/api/vhosts/new", "guest:guest"]) == status
            assert api.delete("/vhosts/new", Origin=other).status == 403
            refused = api.user(None).delete("/vhosts/new", Origin=allowed)
            assert (refused.status, refused.headers["access-control-allow-origin"], refused.headers["vary"].split(",")[0]) == (401, allowed, "origin")
            assert api.send("OPTIONS", "/api/overview", Origin=allowed).headers["access-control-max-age"] == "60"
            assert "GET" in api.send("OPTIONS", "/api/overview").headers["allow"]


def test_wildcard_does_not_grant_the_credentials_of_the_browser(launch, chromium):
    server, api, _ = start(launch, **{"management.cors.allow_origins.1": "*"})
    with server, web_service(lambda _: (200, "<!doctype html>")) as site, chromium.new_page() as tab:
        tab.goto(site)
        for credentials, status in ("include", "blocked"), ("same-origin", 201):
            assert tab.evaluate(PUT.replace("include", credentials), [f"http://127.0.0.1:{api.port}/api/vhosts/new", "guest:guest"]) == status
        # A browser posts plain text without a preflight.
        for content_type, status in ("text/plain", 403), ("application/json", 204):
            assert api.post("/definitions", {"queues": []}, Origin=site, **{"Content-Type": content_type}).status == status
