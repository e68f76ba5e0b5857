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
            assert (refused.status, refused.headers["access-control-allow-origin"], refused.headers["vary"]) == (401, allowed, "origin")
            assert api.send("OPTIONS", "/api/overview", Origin=allowed).headers["access-control-max-age"] == "60"
