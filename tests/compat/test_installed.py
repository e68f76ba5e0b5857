"""`cargo install --git` and the Debian package each give a broker that serves from outside the checkout. Collected only with `--long`.

`cargo install` builds the committed `HEAD` in release mode, in a new target directory. In a used one, it can keep crates of another commit.
"""

import gzip
import os
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path
from urllib.parse import urljoin

import pytest
from harness.markdown import dead_links
from harness.paths import ROOT
from harness.servers import Leveret, free_port, have
from harness.switches import missing_tool

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


def output(*words: str | Path) -> str:
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True).stdout


def fetch(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=30) as response:
        return response.read()


def check_serves(binary: Path, folder: Path) -> None:
    """Starts the binary, passes a message through it, and loads the web page with the files that it names."""
    http_port = free_port()
    server = Leveret(binary, folder / "data", settings={"management.tcp.port": http_port}).start()
    try:
        output(binary, "ctl", "--data-dir", server.data_dir, "await_startup")
        port = f"--port={server.port}"
        output(binary, "declare", port, "hello")
        output(binary, "publish", port, "hello", "installed")
        assert output(binary, "consume", port, "hello", "--count=1") == "installed\n"
        page = f"http://127.0.0.1:{http_port}/"
        files = re.findall(r'(?:src|href)="([^":#]+\.(?:js|css))"', fetch(page).decode())
        assert {Path(file).suffix for file in files} == {".js", ".css"}
        for file in files:
            assert fetch(urljoin(page, file)), file
    finally:
        server.close()


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_cargo_install(tmp_path):
    commit = output("git", "-C", ROOT, "rev-parse", "HEAD").strip()
    output("cargo", "install", "--locked", "--git", ROOT.as_uri(), "--rev", commit, "leveret", "--root", tmp_path, "--target-dir", tmp_path / "target")
    # The binary must not need the checkout that cargo has made.
    checkouts = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")).glob(f"git/checkouts/*/{commit[:7]}*")
    shutil.rmtree(max(checkouts, key=os.path.getmtime))
    binary = tmp_path / "bin/leveret"
    assert list(binary.parent.iterdir()) == [binary]
    assert commit[:7] in output(binary, "--version")
    check_serves(binary, tmp_path)


def test_debian_package(pytestconfig, tmp_path):
    if not have("dpkg-deb"):
        missing_tool("dpkg-deb is not installed")
    package = output(ROOT / "broker/packaging/build-deb", pytestconfig.getoption("--binary"), tmp_path).splitlines()[-1]
    output("dpkg-deb", "--extract", package, tmp_path / "root")
    usr = tmp_path / "root/usr"
    for page in ("leveret", "leveret-server", "leveret-ctl"):
        assert f".TH {page} 1" in gzip.decompress((usr / f"share/man/man1/{page}.1.gz").read_bytes()).decode()
    for script in ("bash-completion/completions/leveret", "zsh/vendor-completions/_leveret", "fish/vendor_completions.d/leveret.fish"):
        assert "list_queues" in (usr / "share" / script).read_text(), script
    assert (usr / "share/doc/leveret/README.md").is_file() and dead_links(usr / "share/doc/leveret") == []
    assert "--agents" in output(usr / "bin/leveret-bench", "fleet", "--help")
    needs = output("dpkg-deb", "--field", package, "Depends").strip().split(", ")
    glibc = max(map(int, re.findall(r"GLIBC_2\.(\d+)", output("objdump", "-p", *(usr / "bin").iterdir()))))
    assert {f"libc6 (>= 2.{glibc})", "procps"} < set(needs)
    check_serves(usr / "bin/leveret", tmp_path)
