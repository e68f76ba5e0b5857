"""The headers that browsers and scrapers act on, and the listeners that the health checks know."""

import gzip

import pytest
from harness.cluster import ctl
from harness.management import start
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only


def test_every_response_has_a_content_security_policy(api):
    assert "default-src 'none'" in api.get("/whoami").headers["content-security-policy"]
    answer = api.send("GET", "/index.html")
    assert (answer.status, answer.headers["location"]) == (301, "./")


def test_long_scrape_is_one_gzip_stream(managed, api, vhost):
    queues = [{"name": f"{number:0200}", "durable": False, "auto_delete": False, "arguments": {}} for number in range(100)]
    assert api.post(f"/definitions/{vhost}", {"queues": queues}).status == 204
    answer = managed.metrics.send("GET", "/metrics/per-object", **{"Accept-Encoding": "gzip"})
    assert answer.headers["transfer-encoding"] == "chunked"
    assert f'queue="{99:0200}"'.encode() in gzip.decompress(answer.body)
    assert "content-encoding" not in managed.metrics.send("GET", "/metrics", **{"Accept-Encoding": "gzip;q=0"}).headers


def test_standalone_node_with_a_cookie_lists_its_inter_node_port(launch, tmp_path):
    cookie, port = tmp_path / "cookie", free_port()
    cookie.touch(0o600)
    cookie.write_text("the secret of this test")
    node = start(launch, "cookie", **{"cluster.cookie_file": cookie, "cluster.listen": f"127.0.0.1:{port}"})
    with node.server:
        node.api.eventually(f"/health/checks/port-listener/{port}", lambda _: True)
        assert str(port) in ctl(node.server, "check_port_listener", str(port))
        assert node.api.get("/health/checks/protocol-listener/clustering").status == 200
