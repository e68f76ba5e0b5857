"""MQTT and STOMP over WebSockets, from Chromium and frame by frame."""

import re
from pathlib import Path

import pytest
import websocket
from harness.logins import web_service
from harness.management import DEADLINE_S
from harness.protocols import enable
from harness.stomp_wire import StompError, StompWire, encode
from websocket import ABNF

pytestmark = pytest.mark.leveret_only

# Sends each request, and waits for as many bytes as it names. Returns the subprotocol, the messages and the close code.
CONVERSATION = """async ([port, protocols, requests]) => {
  const socket = new WebSocket(`ws://127.0.0.1:${port}/ws`, protocols), messages = [];
  let missing = 0;
  const next = () => {
    while (missing <= 0 && requests.length) {
      const [text, bytes] = requests.shift();
      missing = bytes;
      socket.send(Uint8Array.from(text, (it) => it.charCodeAt(0)));
    }
  };
  socket.binaryType = "arraybuffer";
  socket.onopen = next;
  socket.onmessage = ({ data }) => {
    const text = typeof data === "string" ? data : Array.from(new Uint8Array(data), (it) => String.fromCharCode(it)).join("");
    messages.push([typeof data === "string", text]);
    missing -= text.length;
    next();
  };
  const end = await new Promise((resolve) => { socket.onclose = resolve; });
  return [socket.protocol, messages, end.code];
}"""


@pytest.fixture(scope="module")
def site():
    with web_service(lambda _: (200, "<!doctype html>")) as url:
        yield url


@pytest.fixture(scope="module")
def ports(launch, site):
    node = launch("web", **{"web_stomp.allow_origins.1": site, "web_stomp.use_http_auth": "true", "web_mqtt.ws_opts.max_frame_size": 1 << 20})
    enable(node)
    with node.start():
        yield node.ports


@pytest.fixture(scope="module")
def tab(chromium, site):
    tab = chromium.new_page()
    tab.set_default_timeout(DEADLINE_S * 1000)
    tab.goto(site)
    return tab


def test_example_of_the_manual(tab, ports):
    (code,) = re.findall(r"```js\n(.*?)```", (Path(__file__).parents[2] / "docs/clients/protocols.md").read_text(), re.S)
    with tab.expect_console_message(lambda it: it.text == "hello"):
        tab.add_script_tag(content=code.replace("15674", str(ports["web_stomp"])))


def test_chromium_gets_one_stomp_frame_in_each_message(tab, ports):
    bodies = ["ü".encode(), b"\xff\0", b"x" * 300_000]
    frames = [encode("CONNECT"), encode("SUBSCRIBE", destination="/topic/w"), *(encode("SEND", it, destination="/topic/w") for it in bodies)]
    requests = [[b"".join(frames).decode("latin-1"), 300_000], ["DISCONNECT\n\n\0", 0]]
    protocol, messages, code = tab.evaluate(CONVERSATION, [ports["web_stomp"], ["v10.stomp", "v12.stomp"], requests])
    assert (protocol, code) == ("v12.stomp", 1000)
    assert [(is_text, it.split("\n\n")[1][:-2]) for is_text, it in messages] == [(True, ""), (True, "ü"), (False, "\xff\0"), (True, "x" * 300_000)]


def test_chromium_speaks_mqtt_across_messages(tab, ports):
    publish = "\x30\x80\x80\x10\0\x01m".ljust(4 + (1 << 18), "\xfe")
    requests = [["\x10\x0d\0\x04MQ", 0], ["TT\x04\x02\0\0\0\x01c", 4], ["\x82\x06\0\x01\0\x01m\0", 5], [publish, len(publish)], ["\xe0\0", 0]]
    protocol, messages, code = tab.evaluate(CONVERSATION, [ports["web_mqtt"], ["mqtt"], requests])
    assert (protocol, code, {is_text for is_text, _ in messages}) == ("mqtt", 1000, {False})
    assert "".join(it for _, it in messages) == "\x20\x02\0\0\x90\x03\0\x01\0" + publish


@pytest.mark.parametrize("listener, path, status", [("web_stomp", "ws", 403), ("web_stomp", "other", 404), ("web_mqtt", "ws", 400)])
def test_wrong_origin_path_or_subprotocol_is_refused(ports, listener, path, status):
    with pytest.raises(websocket.WebSocketBadStatusException) as refusal:
        websocket.create_connection(f"ws://127.0.0.1:{ports[listener]}/{path}", DEADLINE_S, origin="https://other.example")
    assert refusal.value.status_code == status


FRAMES = {
    "unmasked": (b"\x82\x01a", 1002),
    "extension": (b"\xc2\x80mask", 1002),
    "continuation": (b"\x80\x80mask", 1002),
    "long ping": (b"\x89\xfe\x01\0mask", 1002),
    "text": (b"\x81\x80mask", 1003),
    "too large": (b"\x82\xff" + (1 << 62).to_bytes(8) + b"mask", 1009),
    "close": (b"\x88\x80mask", 1000),
}


@pytest.mark.parametrize("data, code", FRAMES.values(), ids=list(FRAMES))
def test_close_codes(ports, data, code):
    client = websocket.create_connection(f"ws://127.0.0.1:{ports['web_mqtt']}/ws", DEADLINE_S, subprotocols=["mqtt"])
    client.ping("alive")
    assert client.recv_frame().data == b"alive"
    client.sock.sendall(data)
    frame = client.recv_frame()
    assert (frame.opcode, frame.data) == (ABNF.OPCODE_CLOSE, code.to_bytes(2))


def test_pongs_do_not_split_messages_to_a_slow_reader(ports, site):
    body = b"\xff" * 3_000_000
    with StompWire(ports["web_stomp"], web=True, origin=site).connect() as reader, StompWire(ports["stomp"]).connect() as sender:
        reader.call("SUBSCRIBE", id="s", destination="/topic/slow")
        for _ in range(4):
            sender.call("SEND", body, destination="/topic/slow")
            reader.web.ping()
        assert all(reader.receive().body == body for _ in range(4))


def test_http_credentials_stand_in_for_missing_ones(ports, site):
    # The header is for `ann:wrong`.
    options = {"web": True, "origin": site, "header": ["Authorization: Basic YW5uOndyb25n"]}
    StompWire(ports["web_stomp"], **options).connect(login="guest", passcode="guest")
    with pytest.raises(StompError, match="user 'ann'"):
        StompWire(ports["web_stomp"], **options).connect()


def test_http_credentials_replace_those_of_connect_as_in_rabbitmq_4(launch):
    enable(node := launch("web", **{"web_stomp.use_http_auth": "true", "leveret.compatibility": "rabbitmq-4"}))
    with node.start():
        # The header is for `guest:guest`.
        StompWire(node.ports["web_stomp"], web=True, header=["Authorization: Basic Z3Vlc3Q6Z3Vlc3Q="]).connect(login="any", passcode="any")
        with pytest.raises(StompError, match="user 'any'"):
            StompWire(node.ports["web_stomp"], web=True).connect(login="any", passcode="any")
