"""AMQP 0-9-1 and 1.0 over WebSockets, with amqp-client.js and rhea in Chromium."""

from pathlib import Path

import pytest
import websocket
from harness.cluster import ctl
from harness.logins import web_service
from harness.management import DEADLINE_S, start
from harness.programs import node_modules
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only

# Each script sends bodies of the given sizes, and returns the sizes that it has received.
AMQP_CLIENT = """async ([url, sizes]) => {
  const { AMQPWebSocketClient } = await import("/library/amqp-websocket-client.js");
  const channel = await (await new AMQPWebSocketClient(url, "/", "guest", "guest").connect()).channel();
  await channel.confirmSelect();
  for (const size of sizes) await channel.basicPublish("", "web", "x".repeat(size));
  const got = [];
  return new Promise((resolve) => channel.basicConsume("web", {noAck: true}, (message) => got.push(message.bodyToString().length) === sizes.length && resolve(got)));
}"""
RHEA = """([url, sizes]) => new Promise((resolve, reject) => {
  const rhea = require("rhea"), got = [];
  const connection = rhea.connect({connection_details: rhea.websocket_connect(WebSocket)(url, ["binary", "AMQPWSB10", "amqp"]), username: "guest", password: "guest", reconnect: false});
  connection.on("disconnected", () => reject(new Error("disconnected")));
  connection.open_receiver("/queues/web").on("message", ({ message }) => got.push(message.body.length) === sizes.length && resolve(got));
  connection.open_sender("/queues/web").once("sendable", ({ sender }) => sizes.forEach((size) => sender.send({body: "x".repeat(size)})));
})"""


@pytest.fixture(scope="module")
def web(launch):
    port = free_port()
    with web_service(lambda _: (200, "<!doctype html>")) as site:
        server, api, _ = start(launch, **{"web_amqp.tcp.port": port, "web_amqp.allow_origins.1": site, "handshake_timeout": 120_000})
        with server:
            yield site, f"ws://127.0.0.1:{port}/ws", api


@pytest.mark.parametrize("script, protocol", [(AMQP_CLIENT, "Web AMQP 0-9-1"), (RHEA, "Web AMQP 1-0")], ids=["amqp-client", "rhea"])
def test_page_publishes_and_consumes(web, chromium, script, protocol):
    site, url, api = web
    api.delete("/queues/%2F/web")
    assert api.put("/queues/%2F/web").status == 201
    sizes = [1, 1_000_000, *range(1000, 1200)]
    modules = Path(node_modules("amqp-client"), "@cloudamqp/amqp-client/lib/mjs")
    with chromium.new_page() as tab:
        tab.route("**/library/*", lambda route: route.fulfill(path=modules / route.request.url.rpartition("/")[2]))
        tab.goto(site)
        tab.add_script_tag(path=Path(node_modules("rhea"), "rhea/dist/rhea.js"))
        assert tab.evaluate(script, [url, sizes]) == sizes
        api.eventually("/connections", lambda connections: protocol in [connection["protocol"] for connection in connections])


def test_other_origin_is_refused_and_the_header_may_be_split(web):
    site, url, _ = web
    with pytest.raises(websocket.WebSocketBadStatusException, match="403"):
        websocket.create_connection(url, DEADLINE_S, origin="https://other.example")
    socket = websocket.create_connection(url, DEADLINE_S, origin=site)
    for byte in b"AMQP\0\0\x09\x01":
        socket.send_binary(bytes([byte]))
    assert b"PLAIN" in socket.recv()
    socket.close()


def test_listener_is_off_by_default(node):
    assert "web-amqp" not in ctl(node, "listeners")
