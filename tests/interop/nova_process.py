"""Runs one service in Nova's environment: nova_process.py nova-NAME ARGUMENT..., or nova_process.py WSGI_MODULE PORT."""

import importlib
import os
import runpy
import sys
from pathlib import Path
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server

from sqlalchemy import Engine, event


class ThreadingServer(ThreadingMixIn, WSGIServer):
    request_queue_size = 32


def lock_at_begin(_connection: object, _cursor: object, statement: str, parameters: object, *_: object) -> tuple[str, object]:
    """SQLite waits for a lock only at the start of a transaction. Later it fails with "database is locked"."""
    return "BEGIN IMMEDIATE" if statement == "BEGIN" else statement, parameters


def make_driver_breakable() -> None:
    """Makes the fake driver fail to read consoles while the service's folder has the file `broken`."""
    # Nova's entry point must be imported before its other modules.
    importlib.import_module("nova.cmd.compute")
    importlib.import_module("nova.objects").register_all()
    driver = importlib.import_module("nova.virt.fake").FakeDriver
    read_console = driver.get_console_output

    def read_unless_broken(*arguments: object) -> object:
        if Path(os.environ["OS_NOVA_CONFIG_DIR"], "broken").exists():
            raise PermissionError("console.log")
        return read_console(*arguments)

    driver.get_console_output = read_unless_broken


def main() -> None:
    event.listen(Engine, "before_cursor_execute", lock_at_begin, retval=True)
    del sys.argv[0]
    if sys.argv[0] == "nova-compute":
        make_driver_breakable()
    if sys.argv[0].startswith("nova-"):
        runpy.run_path(str(Path(sys.executable).with_name(sys.argv[0])), run_name="__main__")
    else:
        port = int(sys.argv.pop())
        make_server("127.0.0.1", port, importlib.import_module(sys.argv[0]).application, ThreadingServer).serve_forever()


if __name__ == "__main__":
    main()
