"""The contents of the image and of the Debian package, as far as they can be checked without building either."""

import re
import subprocess

import pytest
from harness.markdown import dead_links
from harness.paths import ROOT

pytestmark = pytest.mark.leveret_only

PACKAGING = ROOT / "broker/packaging"
# The paths in docs/ and /usr/share/doc/leveret that a released program or file names, and the pages that they lead to.
RELEASED_PATHS = {
    "cli.md": "reference/cli.md",  # `rabbitmq-diagnostics erlang_cookie_sources` of 0.2.0 and 0.3.0
    "configuration.md": "reference/configuration.md",  # /etc/leveret/leveret.conf of every release
}


def test_installed_pages_have_no_dead_links(tmp_path):
    subprocess.run([PACKAGING / "stage-docs", tmp_path], check=True)
    assert "](reference/configuration.md)" in (tmp_path / "README.md").read_text()
    assert dead_links(tmp_path) == []


@pytest.mark.parametrize(("path", "page"), RELEASED_PATHS.items())
def test_paths_that_releases_name_lead_to_their_pages(tmp_path, path, page):
    subprocess.run([PACKAGING / "stage-docs", tmp_path], check=True)
    for folder in (ROOT / "docs", tmp_path):
        assert f"]({page})" in (folder / path).read_text()
        assert (folder / page).is_file()
    # The systemd unit of every release names the installed README.
    assert (tmp_path / "README.md").read_text().startswith("# Leveret\n")


def test_image_installs_ca_certificates():
    last_stage = (PACKAGING / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert re.search(r"^RUN .*apt-get install [^&]*ca-certificates", last_stage, re.MULTILINE)


def test_unit_allows_log_files():
    assert {"LogsDirectory=leveret", "ReadWritePaths=-/var/log"} <= set((PACKAGING / "leveret.service").read_text().splitlines())
