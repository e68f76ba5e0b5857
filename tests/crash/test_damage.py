"""A damaged journal: refused where it is damage, cut where it is the torn tail of a crash.

The cases of the format page one by one, on simulated disks, are in leveret-storage; here the binary is looked at: what it
says, how it exits, what it serves.
"""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from filled import body, content, fill, find, flip, segments
from harness.federation import until
from harness.servers import StartFailed

pytestmark = pytest.mark.leveret_only

# No checkpoint between filling and the kill: the start replays all of it.
REPLAYED = {"journal.checkpoint_interval_ms": 86_400_000, "journal.segment_size_bytes": 1024 * 1024}
COUNT = 3000
NOBODY = 65534


def refused_start(server):
    with pytest.raises(StartFailed) as caught:
        server.start()
    failed = caught.value
    assert failed.returncode not in (None, 0), failed
    assert "panicked" not in failed.log, failed
    return failed


def test_flipped_byte_in_the_middle_is_refused_and_named(launch):
    server = launch("damage", **REPLAYED).start()
    fill(server, "q", COUNT)
    server.kill()
    path, offset = find(server, body(COUNT // 2))
    before = [segment.read_bytes() for segment in segments(server)]
    flip(path, offset + 100)
    failed = refused_start(server)
    assert path.name in failed.log, failed
    assert "Restore the data directory from a backup" in failed.log, failed
    named = [int(number) for number in re.findall(r"\d+", failed.log.split(path.name, 1)[1])]
    # The record begins somewhat before the body; messages of one batch may share it.
    assert any(offset - 2**21 <= number <= offset + 100 for number in named), failed
    # Nothing was changed: with the bit flipped back, all is there.
    flip(path, offset + 100)
    assert [segment.read_bytes() for segment in segments(server)][: len(before)] == before
    server.start()
    assert content(server, "q") == [body(number) for number in range(COUNT)]


def test_missing_segment_is_refused(launch):
    server = launch("missing", **REPLAYED).start()
    fill(server, "q", COUNT)
    server.kill()
    path, _ = find(server, body(COUNT // 2))
    path.rename(path.with_suffix(".away"))
    failed = refused_start(server)
    assert path.stem.lstrip("0") in failed.log, failed
    path.with_suffix(".away").rename(path)
    server.start()
    assert content(server, "q") == [body(number) for number in range(COUNT)]


def test_damage_in_the_last_confirmed_record_is_refused_and_its_repair_names_the_loss(launch, pytestconfig):
    server = launch("last", **REPLAYED).start()
    fill(server, "q", 10)
    fill(server, "last", 1)
    server.kill()
    path, offset = find(server, body(0))
    flip(path, offset + 100)
    assert "the journal was durable up to" in refused_start(server).log
    command = [pytestconfig.getoption("--binary"), "check", "--repair", "--yes", server.data_dir]
    repair = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "queue 'last' in vhost '/' may have lost" in repair.stdout
    server.start()
    assert content(server, "q") == [body(number) for number in range(10)]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_repair_by_root_leaves_all_files_to_the_owner_of_the_data(launch, pytestconfig):
    server = launch("owned", **REPLAYED).start()
    fill(server, "q", 1)
    server.kill()
    path, offset = find(server, body(0))
    flip(path, offset + 100)
    # Only root can enter pytest's own folder.
    with tempfile.TemporaryDirectory() as name:
        data = Path(name)
        shutil.copytree(server.data_dir, data, ignore=shutil.ignore_patterns("*.sock"), dirs_exist_ok=True)
        before = {data, *data.rglob("*")}
        for path in before:
            os.chown(path, NOBODY, NOBODY)
        subprocess.run([pytestconfig.getoption("--binary"), "check", "--repair", "--yes", data], check=True)
        after = set(data.rglob("*"))
        assert after - before and {path.stat().st_uid for path in after} == {NOBODY}


def test_lost_watermark_file_is_logged_and_replaced(launch):
    server = launch("watermark", **REPLAYED).start()
    fill(server, "q", 10)
    server.kill()
    assert "watermark file" not in server.log()
    watermark = server.data_dir / "journal" / "watermark"
    watermark.unlink()
    server.start()
    assert "watermark file is missing or damaged" in server.log() and watermark.exists()
    assert content(server, "q") == [body(number) for number in range(10)]


def test_torn_tail_is_cut_and_logged(launch):
    """The last record of a killed broker is damaged: as if its write had been torn. Everything before it is there."""
    server = launch("torn", **REPLAYED).start()
    fill(server, "q", COUNT)
    watermark = server.data_dir / "journal" / "watermark"
    before_last_sync = watermark.read_bytes()
    # Of its own batch, and nothing is published after it that could prove it.
    fill(server, "last", 1)
    server.kill()
    watermark.write_bytes(before_last_sync)
    path = segments(server)[-1]
    while not (data := path.read_bytes()).rstrip(b"\0")[4096:]:
        path = segments(server)[segments(server).index(path) - 1]
    last = len(data.rstrip(b"\0")) - 1
    flip(path, last)
    server.start()
    # The line names the file, and the place in it from which on nothing was kept: where the record began.
    cut = until(lambda: re.search(r"WARN.*torn end of the journal was cut.*file=(\S+) offset=(\d+)", server.log()), "the log has the cut")
    assert cut[1].strip('"') == str(path)
    offset = int(cut[2])
    assert offset % 8 == 0 and offset < data.rindex(b"needle 0 ") < last < offset + 2048, (offset, last)
    assert content(server, "q") == [body(number) for number in range(COUNT)]
    # And it goes on from there, also over another start.
    fill(server, "after", 100)
    server.kill()
    server.start()
    assert content(server, "after") == [body(number) for number in range(100)]


def test_damage_under_a_checkpoint_is_never_delivered(launch):
    """After an orderly stop the start need not read every message; a damaged one is found at the latest when it is read."""
    server = launch("checkpointed", **REPLAYED).start()
    fill(server, "q", COUNT)
    server.stop()
    path, offset = find(server, body(COUNT // 2))
    flip(path, offset + 100)
    server.start()
    found = content(server, "q")
    assert found[-1] == body(COUNT - 1)
    assert set(found) <= {body(number) for number in range(COUNT)}
    assert path.name in server.log(), "nothing in the log about damage"
