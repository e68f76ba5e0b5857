"""The Python wheel builds, installs alone outside the checkout, and runs a Celery task and a failover test."""

import subprocess
import sys
import zipfile

import pytest
from harness.paths import ROOT

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


def test_installed_wheel_runs_the_examples(tmp_path):
    # The profile `dev` reuses what the gate has compiled.
    build = ["wheel", "--wheel-dir", tmp_path, "--config-settings", "build-args=--profile dev", ROOT / "broker/packaging/python"]
    subprocess.run([sys.executable, "-m", "pip", *build], check=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        (metadata,) = (name for name in archive.namelist() if name.endswith("/METADATA"))
        assert b"\nRequires-Dist:" not in archive.read(metadata)
        assert "leveret/py.typed" in archive.namelist()
    done = subprocess.run([ROOT / "broker/packaging/try-wheel", wheel], stdout=subprocess.PIPE, text=True)
    assert done.returncode == 0 and "2 passed" in done.stdout, done.stdout
