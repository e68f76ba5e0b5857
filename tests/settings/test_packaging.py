"""The contents of the image and of the Debian package, as far as they can be checked without building either."""

import re
import subprocess

import pytest
from harness.markdown import dead_links
from harness.paths import ROOT

pytestmark = pytest.mark.leveret_only

PACKAGING = ROOT / "broker/packaging"


def test_installed_pages_have_no_dead_links(tmp_path):
    subprocess.run([PACKAGING / "stage-docs", tmp_path], check=True)
    assert "](configuration.md)" in (tmp_path / "README.md").read_text()
    assert dead_links(tmp_path) == []


def test_image_installs_ca_certificates():
    last_stage = (PACKAGING / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert re.search(r"^RUN .*apt-get install [^&]*ca-certificates", last_stage, re.MULTILINE)


def test_unit_allows_log_files():
    assert {"LogsDirectory=leveret", "ReadWritePaths=-/var/log"} <= set((PACKAGING / "leveret.service").read_text().splitlines())
