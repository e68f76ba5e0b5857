"""Opens the listeners of MQTT, STOMP, WebSockets and the stream protocol on a test's broker."""

from typing import Any

from .management import Managed, start
from .servers import free_port


def enable(node: Any, tls: bool = False) -> dict[str, int]:
    """Gives a node that has not started a port for each protocol. Returns them, and keeps them in `node.ports`.

    With `tls`, the ports named `mqtt/ssl` and so on use the node's `ssl_options`.
    """
    ports = {"amqp": node.port}
    for kind, suffix in (("tcp", ""), ("ssl", "/ssl"))[: 1 + tls]:
        for name in ("mqtt", "stomp"):
            ports[name + suffix], ports[f"web_{name}{suffix}"] = port, web_port = free_port(), free_port()
            node.settings[f"{name}.listeners.{kind}.default"] = f"{node.host}:{port}"
            node.settings[f"web_{name}.{kind}.listener"] = f"{node.host}:{web_port}"
        ports["stream" + suffix] = port = free_port()
        node.settings[f"stream.listeners.{kind}.default"] = f"{node.host}:{port}"
    if tls:
        ports["amqp/ssl"] = free_port()
        node.settings["listeners.ssl.default"] = f"{node.host}:{ports['amqp/ssl']}"
    node.ports = ports
    return ports


def start_with_protocols(launch: Any, settings: dict[str, Any] | None = None, tls: bool = False) -> Managed:
    """Starts a node with all protocols, the HTTP API and metrics."""

    def with_ports(name: str, **given: Any) -> Any:
        enable(node := launch(name, **given), tls)
        return node

    return start(with_ports, "protocols", **{"handshake_timeout": 120_000, **(settings or {})})
