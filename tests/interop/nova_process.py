"""Runs one service in Nova's environment: nova_process.py nova-NAME ARGUMENT..., or nova_process.py WSGI_MODULE PORT."""

import importlib
import runpy
import sys
from pathlib import Path
from wsgiref.simple_server import make_server

from sqlalchemy import Engine, event


def lock_at_begin(_connection: object, _cursor: object, statement: str, parameters: object, *_: object) -> tuple[str, object]:
    """SQLite waits for a lock only at the start of a transaction. Later it fails with "database is locked"."""
    return "BEGIN IMMEDIATE" if statement == "BEGIN" else statement, parameters


def main() -> None:
    event.listen(Engine, "before_cursor_execute", lock_at_begin, retval=True)
    del sys.argv[0]
    if sys.argv[0].startswith("nova-"):
        runpy.run_path(str(Path(sys.executable).with_name(sys.argv[0])), run_name="__main__")
    else:
        port = int(sys.argv.pop())
        make_server("127.0.0.1", port, importlib.import_module(sys.argv[0]).application).serve_forever()


if __name__ == "__main__":
    main()
