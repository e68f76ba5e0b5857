"""A stand-in for a member that runs an earlier release. It shakes hands and says that it is a member.

cluster/src/wire/hello.rs, handshake.rs and frame.rs describe the bytes.
"""

import hmac
import os
import socketserver
import ssl
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from data_files import crc32c
from harness.cluster import name_of
from harness.servers import Leveret

ASK, ANSWER_FLAG, MEMBER, ACCEPTOR, FOUNDING = 1, 2, 3, 2, 4


class Listener(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


@contextmanager
def old_peer(node: Leveret, versions: tuple[int, int] | None, cluster: bytes, tls: ssl.SSLContext | None = None) -> Iterator[list[int]]:
    """Answers in the place of `node`, with this range of versions. Release 0.1.0 announces none. Yields the kinds of
    the requests so far."""
    cookie = Path(node.settings["cluster.cookie_file"]).read_bytes()
    requests: list[int] = []

    class Peer(socketserver.StreamRequestHandler):
        def setup(self) -> None:
            if tls:
                self.request = tls.wrap_socket(self.request, server_side=True)
            super().setup()

        def handle(self) -> None:
            length = self.rfile.read(2)
            theirs = length + self.rfile.read(int.from_bytes(length, "little"))
            announced = b"" if versions is None else b"VERSIONS" + struct.pack("<HH", *versions)
            nonce = announced + os.urandom(32 - len(announced))
            hello = struct.pack("<4sHBx16sQQQ", b"LEVN", 1, FOUNDING, cluster, 2, 2, 2) + nonce + name_of(node).encode()
            own = struct.pack("<H", len(hello)) + hello
            self.wfile.write(own)
            self.rfile.read(32)
            proved = bytes([ACCEPTOR]) + b"".join(struct.pack("<I", len(part)) + part for part in (theirs, own))
            self.wfile.write(hmac.digest(cookie, proved, "sha256") + b"\0")
            # The dialler's verdict, and the header of its request.
            received = self.rfile.read(21)
            if len(received) < 21 or received[0]:
                return
            _, kind, _, group, request_id = struct.unpack_from("<IBBHQ", received, 1)
            requests.append(kind)
            if kind == ASK:
                body = bytes([MEMBER]) + cluster + b"\0"
                header = struct.pack("<IBBHQ", len(body), kind, ANSWER_FLAG, group, request_id)
                self.wfile.write(header + struct.pack("<I", crc32c(header + body)) + body)
                self.rfile.read()

    host, port = node.settings["cluster.listen"].split(":")
    with Listener((host, int(port)), Peer) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield requests
        finally:
            listener.shutdown()
