"""An oslo.messaging process with default settings: rpc_service.py URL HOST [COMPRESSION].

It serves the topic `compute` as HOST. Each line of its input is a JSON list of calls, which it makes
at the same time. It prints their results as one line.
"""

import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import oslo_messaging
from oslo_config import cfg


class Endpoint:
    def __init__(self) -> None:
        self.released = threading.Event()

    def echo(self, _context: object, password: str) -> str:
        return password

    def fail(self, _context: object, password: str) -> None:
        raise ValueError(password)

    def work(self, _context: object, **_: str) -> None:
        time.sleep(6)

    def hang(self, _context: object, **_: str) -> None:
        self.released.wait()

    def release(self, _context: object, **_: str) -> None:
        self.released.set()


def main() -> None:
    url, host, *compression = sys.argv[1:]
    cfg.CONF([], prog=host)
    transport = oslo_messaging.get_rpc_transport(cfg.CONF, url)
    if compression:
        cfg.CONF.set_override("kombu_compression", compression[0], group="oslo_messaging_rabbit")
    oslo_messaging.get_rpc_server(transport, oslo_messaging.Target(topic="compute", server=host), [Endpoint()]).start()
    client = oslo_messaging.get_rpc_client(transport, oslo_messaging.Target(topic="compute"))

    def send(options: dict[str, Any]) -> str:
        method, is_cast = options.pop("method"), options.pop("cast", False)
        context = {"request_id": f"req-{options.get('server')}-{method}", "auth_token": "SECRET"}
        prepared = client.prepare(**options)
        try:
            return str((prepared.cast if is_cast else prepared.call)(context, method, password="SECRET"))
        except (ValueError, oslo_messaging.MessagingException) as error:
            return f"{type(error).__name__}: {error}"

    with ThreadPoolExecutor(10) as pool:
        for line in sys.stdin:
            print(json.dumps(list(pool.map(send, json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
