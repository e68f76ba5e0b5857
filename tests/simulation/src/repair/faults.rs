//! Damages disks and puts older copies back.

use std::path::{Path, PathBuf};

use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::offline::{Covered, read_watermark, survey};
use leveret_storage::record::HEADER_BYTES;
use leveret_storage::{Location, Record, RecordKind};

use super::{Repairs, Sickness};
use crate::faults::{Kind, Undo};
use crate::run::World;

/// The other faults of a run with repairs.
pub(crate) const KINDS: [Kind; 9] = [
    Kind::Power,
    Kind::PowerAtOperation,
    Kind::PowerOfAll,
    Kind::Kill,
    Kind::Cut,
    Kind::SlowDisk,
    Kind::Checkpoint,
    Kind::Checkpoint,
    Kind::Transfer,
];
const JOURNAL_DIR: &str = "data/journal";
const FOLDERS: [&str; 3] = [JOURNAL_DIR, "data/checkpoints", "data/cluster"];
/// Bytes of a zeroed block.
const BLOCK_BYTES: usize = 1024;

fn segment_path(location: Location) -> PathBuf {
    Path::new(JOURNAL_DIR).join(format!("{:010}.journal", location.segment()))
}

fn files(disk: &SimDisk) -> Vec<PathBuf> {
    let names = |dir: &'static str| {
        let names = disk.list(Path::new(dir)).unwrap_or_default().into_iter();
        names.map(move |name| Path::new(dir).join(name))
    };
    let mut files: Vec<PathBuf> = FOLDERS.into_iter().flat_map(names).collect();
    files.sort();
    files
}

/// The records that a later one or the watermark file proves durable, and their end. Damage in
/// the others looks like a torn tail, and only a peer that remembers them could tell.
fn proven_records(disk: &SimDisk) -> (Vec<Record>, Location) {
    let (mut records, mut watermark) = (Vec::new(), None);
    if let Ok(survey) = survey(disk, Path::new(JOURNAL_DIR), Covered::default()) {
        watermark = read_watermark(disk, Path::new(JOURNAL_DIR), &survey.uuid());
        for segment in &survey.segments {
            let _ = survey.records(*segment, &mut |record| records.push(record));
        }
    }
    let proven = records.iter().map(|record| record.header.durable).max();
    let proven = proven.max(watermark).unwrap_or_default();
    records.retain(|record| record.location < proven);
    (records, proven)
}

impl World {
    /// Lets the usual faults happen for a while.
    async fn stir(&mut self, ms: u64) {
        let until = self.judge.now_ms() + ms;
        while self.judge.now_ms() < until && self.judge.failure().is_none() {
            let pause = self.random.between(50, 400);
            self.pass(pause).await;
            if let Some(kind) = self.random.pick(&KINDS).copied() {
                self.inflict(kind).await;
            }
        }
    }

    /// Ends a node's process, and returns its disk to be changed.
    async fn take_disk(&mut self, repairs: &Repairs, node: u64) -> SimDisk {
        let power = self.random.one_in(2) || self.disk(node).power_is_cut();
        self.end(node, power).await;
        self.disk(node).calm();
        repairs.sick.lock().insert(node);
        self.disk(node).clone()
    }

    fn flip_bit(&mut self, node: u64, record: &Record, in_header: bool) {
        let (start, len) = match in_header {
            true => (0, HEADER_BYTES),
            false => (HEADER_BYTES, record.payload.len()),
        };
        let start = record.location.offset() as usize + start;
        let bit = start * 8 + self.random.below(len as u64 * 8) as usize;
        self.disk(node)
            .flip_bit(&segment_path(record.location), bit);
        let (at, header) = (record.location, record.header);
        self.judge.note(format_args!(
            "node {node}: bit {bit} of {at} flips: {header:?}"
        ));
    }

    /// Flips a bit in committed entries of which no other node's copy is damaged.
    fn damage_entries(&mut self, node: u64, count: usize) {
        let (mut records, _) = proven_records(self.disk(node));
        let nodes = self.nodes.len() as u64;
        records.retain(|record| {
            let header = record.header;
            let is_committed = header.index <= self.judge.last_applied(header.group);
            header.kind == RecordKind::Entry && is_committed && header.index % nodes == node - 1
        });
        for _ in 0..count {
            let record = match self.random.one_in(3) {
                true => records.last(),
                false => self.random.pick(&records),
            };
            if let Some(record) = record.cloned() {
                let in_header = self.random.one_in(3);
                self.flip_bit(node, &record, in_header);
            }
        }
    }

    /// Does to the disks what the run is for.
    pub(crate) async fn sicken(&mut self, repairs: &Repairs) {
        let nodes = self.nodes.len() as u64;
        let node = self.random.between(1, nodes);
        self.pass(300).await;
        if repairs.sickness == Sickness::OlderCopy {
            return self.put_back_older_copy(repairs, node).await;
        }
        self.stir(1500).await;
        match repairs.sickness {
            Sickness::None | Sickness::OlderCopy => {}
            Sickness::BitOnEachNode => {
                for node in 1..=nodes {
                    self.take_disk(repairs, node).await;
                    self.damage_entries(node, 1);
                }
            }
            Sickness::BitsWhileRunning => {
                repairs.sick.lock().insert(node);
                self.damage_entries(node, 4);
            }
            Sickness::Block | Sickness::Segment => {
                let disk = self.take_disk(repairs, node).await;
                let (records, proven) = proven_records(&disk);
                let Some(at) = self.random.pick(&records).map(|record| record.location) else {
                    return;
                };
                self.judge.note(format_args!("node {node} loses {at}"));
                let path = segment_path(at);
                let is_sealed = at.segment() < proven.segment();
                if repairs.sickness == Sickness::Segment && is_sealed {
                    let _ = disk.remove(&path);
                    let _ = disk.sync_dir(Path::new(JOURNAL_DIR));
                } else if let Some(mut bytes) = disk.content(&path) {
                    let start = at.offset() as usize;
                    let limit = if is_sealed {
                        bytes.len()
                    } else {
                        proven.offset() as usize
                    };
                    bytes[start..limit.min(start + BLOCK_BYTES)].fill(0);
                    disk.set_content(&path, &bytes);
                }
            }
            Sickness::Checkpoint => {
                let disk = self.take_disk(repairs, node).await;
                let path = format!(
                    "data/checkpoints/group-{}.checkpoint",
                    self.common.groups[0]
                );
                disk.flip_bit(Path::new(&path), 8 * 82);
            }
        }
    }

    /// A bare majority with `node` commits entries. Then `node` goes back to a copy without them,
    /// and for a while meets only the nodes that lack them too.
    async fn put_back_older_copy(&mut self, repairs: &Repairs, node: u64) {
        let nodes = self.nodes.len() as u64;
        let disk = self.disk(node).clone();
        let copy = files(&disk).into_iter();
        let copy: Vec<_> = copy.map(|path| (disk.content(&path), path)).collect();
        if self.random.one_in(2) {
            self.end(node, false).await;
            self.start(node);
        }
        // The peers learn how far the node has come since.
        self.pass(1500).await;
        let order: Vec<u64> = (0..nodes).map(|at| (node - 1 + at) % nodes + 1).collect();
        let (majority, lagging) = order.split_at(order.len() / 2 + 1);
        let is_cut = self.random.one_in(2);
        for &from in lagging {
            for &to in majority.iter().filter(|_| is_cut) {
                self.net.set_weather(from, to, |way| way.cut = true);
                self.net.set_weather(to, from, |way| way.cut = true);
                self.at(3000, Undo::Open(from, to));
                self.at(3000, Undo::Open(to, from));
            }
            if !is_cut {
                self.stay_down(from, 3000).await;
            }
        }
        self.pass(2900).await;
        for &other in &majority[1..] {
            self.stay_down(other, 3500).await;
        }
        self.take_disk(repairs, node).await;
        for path in files(&disk) {
            let _ = disk.remove(&path);
        }
        for dir in FOLDERS {
            let _ = disk.sync_dir(Path::new(dir));
        }
        for (bytes, path) in copy {
            disk.set_content(&path, &bytes.unwrap_or_default());
        }
        self.judge.note(format_args!("node {node} is put back"));
        self.start(node);
        self.pass(3400).await;
    }

    async fn stay_down(&mut self, node: u64, ms: u64) {
        self.end(node, false).await;
        self.undos.retain(|(_, undo)| *undo != Undo::Start(node));
        self.at(ms, Undo::Start(node));
    }
}
