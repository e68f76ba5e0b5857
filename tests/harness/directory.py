"""An LDAP directory with users and groups, served by OpenLDAP's slapd."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .authority import Authority
from .logins import Node, broker, serving
from .management import DEADLINE_S
from .programs import UNPACKED
from .servers import free_port, have
from .switches import missing_tool

BASE, PEOPLE, GROUPS = "dc=test", "ou=people,dc=test", "ou=groups,dc=test"
PASSWORD = "pass-w0rd"
ODD = "o,d*d)(+"
USERS = {"ann": "ann", "bob": "bob", "many": "many", "service": "service", ODD: r"o\,d*d)(\+"}
MEMBERS = {
    "admins": [f"cn=operators,{GROUPS}"],
    "operators": [f"cn=ann,{PEOPLE}", f"cn=admins,{GROUPS}"],
    "vhost-one": [f"cn={USERS[name]},{PEOPLE}" for name in ("ann", "bob", ODD)],
    "vhost-two": [f"cn=ann,{PEOPLE}"],
    **{f"team-{n}": [f"cn=many,{PEOPLE}"] for n in range(150)},
    # A search for the parents of 100 teams exceeds the directory's size limit.
    **{f"unit-{n}": [f"cn=team-{n // 2},{GROUPS}"] for n in range(300)},
    "staff": [f"cn=unit-299,{GROUPS}"],
}
PATTERN = {"auth_ldap.user_dn_pattern": f"cn=${{username}},{PEOPLE}"}
# The queries that LDAP needs in order to decide permissions.
ALLOW_ALL = {f"auth_ldap.queries.{name}_access": "{constant, true}" for name in ("vhost", "resource")}
# For each attribute, a value that leaves open connections alone, and one that disables the account.
LOCKS = {"userAccountControl": ("66048", "66050"), "nsAccountLock": ("FALSE", "TRUE"), "pwdAccountLockedTime": ("20260101000002Z", "000001010000Z")}
SCHEMA = "".join(f"attributetype ( 2.999.{n} NAME '{name}' SUP name )\n" for n, name in enumerate(LOCKS))


def entries() -> Iterator[str]:
    yield f"dn: {BASE}\nobjectClass: dcObject\nobjectClass: organization\ndc: test\no: test"
    for unit in ("people", "groups"):
        yield f"dn: ou={unit},{BASE}\nobjectClass: organizationalUnit\nou: {unit}"
    for name, escaped in USERS.items():
        yield f"dn: cn={escaped},{PEOPLE}\nobjectClass: person\nobjectClass: extensibleObject\ncn: {name}\nsn: Staff\nuserPassword: {PASSWORD}"
    for group, members in MEMBERS.items():
        listed = "".join(f"\nmember: {member}" for member in members)
        yield f"dn: cn={group},{GROUPS}\nobjectClass: groupOfNames\ncn: {group}{listed}"


def ber(tag: int, *parts: str | bytes) -> bytes:
    content = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
    return bytes([tag, 0x82]) + len(content).to_bytes(2) + content


class Directory:
    def __init__(self, folder: Path) -> None:
        if not have("slapd"):
            missing_tool("slapd is not installed")
        root = UNPACKED if (UNPACKED / "usr/lib/ldap").is_dir() else Path("/")
        self.authority = Authority(folder / "authority", "directory")
        certificate, key = self.authority.server()
        self.file, self.port, self.tls_port = folder / "slapd.conf", free_port(), free_port()
        self.log = folder / "slapd.log"
        self.file.write_text(
            f"include {root}/etc/ldap/schema/core.schema\nmodulepath {root}/usr/lib/ldap\nmoduleload back_mdb\n"
            f"{SCHEMA}TLSCertificateFile {certificate}\nTLSCertificateKeyFile {key}\n"
            "allow bind_anon_dn update_anon\nsizelimit 160\naccess to * by * write\n"
            f"database mdb\nsuffix {BASE}\ndirectory {folder}\ndbnosync\nindex objectClass,member eq\n"
        )
        content = "\n\n".join(entries()) + "\n"
        subprocess.run(["slapd", "-T", "add", "-f", self.file], input=content, text=True, check=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        urls = f"ldap://127.0.0.1:{self.port} ldaps://127.0.0.1:{self.tls_port}"
        command = ["slapd", "-d", "stats", "-f", self.file, "-h", urls]
        with self.log.open("a") as log, serving(command, self.tls_port, log):
            yield

    def count(self, text: str) -> int:
        return self.log.read_text(errors="replace").count(text)

    def replace(self, dn: str, attribute: str, value: str) -> None:
        """Sends a modify request (RFC 4511, section 4.6)."""
        change = ber(0x30, b"\x0a\x01\x02", ber(0x30, ber(4, attribute), ber(0x31, ber(4, value))))
        self.request(ber(0x66, ber(4, dn), ber(0x30, change)))

    def delete(self, dn: str) -> None:
        self.request(ber(0x4A, dn))

    def request(self, operation: bytes) -> None:
        with socket.create_connection(("127.0.0.1", self.port), DEADLINE_S) as sock:
            sock.sendall(ber(0x30, b"\x02\x01\x01", operation))
            assert b"\x0a\x01\x00" in sock.recv(100)

    @contextmanager
    def broker(self, launch: Any, settings: dict[str, Any]) -> Iterator[Node]:
        servers = {"auth_ldap.servers.1": "127.0.0.1", "auth_ldap.port": self.port, "auth_ldap.timeout": 60_000}
        if "auth_backends.2.authn" not in settings:
            servers["auth_backends.2"] = "ldap"
        with broker(launch, {**servers, **ALLOW_ALL, **settings}) as node:
            for vhost in ("one", "two"):
                node.api.put(f"/vhosts/{vhost}")
            yield node
            assert PASSWORD not in node.server.log()
