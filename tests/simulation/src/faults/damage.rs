//! Damages the files of a running or stopped node.

use std::ops::Range;
use std::path::{Path, PathBuf};

use leveret_bytes::Location;
use leveret_cluster::METADATA_GROUP;
use leveret_node::local_damage::offline::check_dir;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::offline::{Covered, read_watermark, survey};
use leveret_storage::record::HEADER_BYTES;
use leveret_storage::{Record, RecordKind};

use super::Fault;
use crate::checks::{ledger, raft};
use crate::disk::{JOURNAL_DIR, RESERVE_DIR};
use crate::operator::ctl;
use crate::world::{DATA_DIR, Event, NodeIndex, Outage, Role};

/// The files that a start does not repair. The last holds the data version.
const IDENTITY_FILES: [&str; 5] = [
    "cluster/identity",
    "cluster/boot",
    "cluster/members",
    "cluster/power",
    "group-4294967295.checkpoint",
];
/// How long a node may be down without other faults before the operator repairs it.
const OPERATOR_DELAY_MS: u64 = 8000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// A bit in the payload of a record.
    Payload,
    /// A bit in the header of a record.
    Header,
    /// Several records are zeroed.
    Block,
    /// Reads of a record fail with an I/O error.
    Unreadable,
    /// A segment is deleted or truncated.
    Segment,
    /// A bit in a checkpoint or an index file, or the whole file.
    Checkpoint,
    /// A bit in any other file.
    OtherFile,
    /// A bit in a different log entry on each node.
    EveryNode,
    /// Bits in log entries that a returning peer needs, while the nodes with good copies are down.
    Degraded,
}

impl Damage {
    pub(super) const ALL: [Damage; 9] = [
        Damage::Payload,
        Damage::Header,
        Damage::Block,
        Damage::Unreadable,
        Damage::Segment,
        Damage::Checkpoint,
        Damage::OtherFile,
        Damage::EveryNode,
        Damage::Degraded,
    ];
}

/// The records that a later one or the watermark file proves durable, and their end. Damage in
/// the others can pass for a torn write. Syncs the watermark file, so that the proof survives a
/// power cut.
fn proven_records(disk: &SimDisk) -> (Vec<Record>, Location) {
    let path = Path::new(JOURNAL_DIR).join("watermark");
    if let Some(bytes) = disk.content(&path) {
        disk.set_content(&path, &bytes);
    }
    let (mut records, mut watermark) = (Vec::new(), None);
    if let Ok(survey) = survey(disk, Path::new(JOURNAL_DIR), Covered::default()) {
        watermark = read_watermark(disk, Path::new(JOURNAL_DIR), &survey.uuid());
        // The kernel writes the file back, so that a later power cut cannot take the proof away.
        let path = Path::new(JOURNAL_DIR).join("watermark");
        if let Some(bytes) = disk.content(&path) {
            disk.set_content(&path, &bytes);
        }
        for segment in &survey.segments {
            let _ = survey.records(*segment, &mut |record| records.push(record));
        }
    }
    let proven = records.iter().map(|record| record.header.durable).max();
    let proven = proven.max(watermark).unwrap_or_default();
    records.retain(|record| record.location < proven && !record.payload.is_empty());
    (records, proven)
}

fn segment_path(location: Location) -> PathBuf {
    Path::new(JOURNAL_DIR).join(format!("{:010}.journal", location.segment()))
}

fn payload_range(record: &Record) -> Range<usize> {
    let start = record.location.offset() as usize + HEADER_BYTES;
    start..start + record.payload.len()
}

fn remove(disk: &SimDisk, path: &Path) {
    let _ = disk.remove(path);
    let _ = disk.sync_dir(path.parent().unwrap_or(path));
}

/// Whether `check_damage` lists only findings that need an acknowledgement even with good replicas.
fn has_only_notices(report: &str) -> bool {
    const NOTICES: [&str; 2] = [
        "any messages that only an older copy of this node had",
        "report.json cannot be read",
    ];
    let mut findings = report.split("Node leveret@").skip(1).peekable();
    findings.peek().is_some() && findings.all(|it| NOTICES.iter().any(|text| it.contains(text)))
}

impl Fault {
    pub(super) async fn damage(&mut self) {
        let world = self.world.clone();
        let members = world.with_roles(&[Role::Member]);
        let damage = match members.len() {
            // Only a backup brings back the definitions of a single node, so they stay intact.
            1 => self.random.choose([Damage::Payload, Damage::Header]),
            _ => self.random.choose(Damage::ALL),
        };
        let nodes = match damage {
            Damage::EveryNode => members.clone(),
            _ => vec![self.node],
        };
        let peer_outages = match damage {
            Damage::Degraded => self.let_peers_lag().await,
            _ => Vec::new(),
        };
        let is_stopped =
            damage == Damage::Segment || damage != Damage::Degraded && self.random.one_in(2);
        let stopped = nodes.iter().filter(|_| is_stopped);
        let outages: Vec<_> = stopped.map(|node| world.crash(*node)).collect();
        world.reached(&format!("fault: damage, {damage:?}"));
        for &node in &nodes {
            world.hardware(node).is_damaged = true;
            world.record(Event::DataLost(node));
        }
        let path = match damage {
            Damage::EveryNode => self.damage_each(&nodes),
            Damage::Degraded => (0..4)
                .filter_map(|_| self.damage_record(damage, members.len()))
                .last(),
            Damage::Checkpoint | Damage::OtherFile => self.damage_file(damage, members.len()),
            _ => self.damage_record(damage, members.len()),
        };
        drop(outages);
        self.last().await;
        drop(peer_outages);
        let path = path.unwrap_or_default();
        // The journal may have renamed the file, to use it again.
        let disk = world.disk(self.node);
        for path in disk.paths() {
            disk.set_unreadable(&path, 0..0);
        }
        if IDENTITY_FILES.iter().any(|name| path.ends_with(name)) {
            self.lose_disk().await;
        } else {
            self.await_repair(&nodes).await;
        }
        for node in nodes {
            world.hardware(node).is_damaged = false;
        }
    }

    /// Keeps a minority down for a while, and then stops the other peers as that minority returns.
    async fn let_peers_lag(&mut self) -> Vec<Outage> {
        let (world, mut peers) = (self.world.clone(), self.world.members());
        peers.retain(|peer| *peer != self.node);
        self.random.shuffle(&mut peers);
        let crash =
            |nodes: &[NodeIndex]| Vec::from_iter(nodes.iter().map(|node| world.crash(*node)));
        let (lagging, current) = peers.split_at(peers.len() / 2);
        let _outages = crash(lagging);
        self.last().await;
        crash(current)
    }

    fn flip_bit(&mut self, node: NodeIndex, path: &Path, bytes: Range<usize>) {
        let bit = bytes.start * 8 + self.random.below(bytes.len().max(1) as u64 * 8) as usize;
        self.world
            .note(format_args!("fault: n{node} {path:?}, byte {}", bit / 8));
        self.world.disk(node).flip_bit(path, bit);
    }

    fn damage_record(&mut self, damage: Damage, members: usize) -> Option<PathBuf> {
        let disk = self.world.disk(self.node);
        let (mut records, proven) = proven_records(&disk);
        if members == 1 {
            records.retain(|it| it.header.group != METADATA_GROUP);
        }
        // Recent records are the most likely to be needed.
        let oldest = self.random.choose([3, records.len(), records.len()]);
        let back = self.random.skewed(1, oldest as u64) as usize;
        let record = records.get(records.len().checked_sub(back)?)?;
        let (at, header) = (record.location, record.header);
        self.world
            .note(format_args!("fault: {damage:?} at {at}: {header:?}"));
        let (path, start) = (segment_path(at), at.offset() as usize);
        let mut bytes = disk.content(&path)?;
        let mut end = payload_range(record).end;
        match damage {
            Damage::Header => self.flip_bit(self.node, &path, start..start + HEADER_BYTES),
            Damage::Unreadable => disk.set_unreadable(&path, payload_range(record)),
            Damage::Segment if self.random.one_in(2) => remove(&disk, &path),
            Damage::Segment => disk.set_content(&path, &bytes[..start]),
            Damage::Block => {
                let limit = if at.segment() < proven.segment() {
                    bytes.len()
                } else {
                    proven.offset() as usize
                };
                end = limit.min(start + self.random.choose([512, 4096]));
                bytes[start..end].fill(0);
                disk.set_content(&path, &bytes);
            }
            _ => self.flip_bit(self.node, &path, payload_range(record)),
        }
        for Record {
            location, header, ..
        } in &records
        {
            if header.kind == RecordKind::Vote
                && location.segment() == at.segment()
                && (start..end).contains(&(location.offset() as usize))
            {
                raft::note_destroyed_vote(self.node, header.group.0.into(), header.term);
            }
        }
        Some(path)
    }

    fn damage_file(&mut self, damage: Damage, members: usize) -> Option<PathBuf> {
        let disk = self.world.disk(self.node);
        let mut paths = disk.paths();
        paths.retain(|path| !path.starts_with(RESERVE_DIR));
        paths.retain(|path| {
            let is_checkpoint = path.starts_with("/data/checkpoints");
            let is_segment =
                path.starts_with(JOURNAL_DIR) && path.extension() == Some("journal".as_ref());
            // A node can only be replaced while the others are a majority.
            let is_fatal = members < 3 && IDENTITY_FILES.iter().any(|name| path.ends_with(name));
            let is_of_kind = is_checkpoint == (damage == Damage::Checkpoint);
            path.starts_with(DATA_DIR) && is_of_kind && !is_segment && !is_fatal
        });
        let path = self.random.pick(&paths)?.clone();
        if damage == Damage::Checkpoint && self.random.one_in(4) {
            self.world.note(format_args!("fault: deleted {path:?}"));
            remove(&disk, &path);
        } else {
            self.flip_bit(self.node, &path, 0..disk.content(&path)?.len());
        }
        Some(path)
    }

    /// Damages one entry on each node, of which the next node has an intact copy.
    fn damage_each(&mut self, nodes: &[NodeIndex]) -> Option<PathBuf> {
        let id = |it: &Record| (it.header.group, it.header.index, it.header.term);
        let entries = |node: &NodeIndex| {
            let (mut records, _) = proven_records(&self.world.disk(*node));
            records.retain(|it| it.header.kind == RecordKind::Entry);
            records
        };
        let logs: Vec<_> = nodes.iter().map(entries).collect();
        for (turn, log) in logs.iter().enumerate() {
            let next = &logs[(turn + 1) % nodes.len()];
            let skipped = self.random.skewed(1, log.len() as u64) as usize - 1;
            let record = log.iter().rev().skip(skipped).find(|it| {
                it.header.index as usize % nodes.len() == turn
                    && next.iter().any(|copy| id(copy) == id(it))
            });
            if let Some(record) = record {
                self.flip_bit(
                    nodes[turn],
                    &segment_path(record.location),
                    payload_range(record),
                );
            }
        }
        None
    }

    /// Scrubs the nodes. A node with the only copy of some data may need `leveret check --repair`.
    async fn await_repair(&self, nodes: &[NodeIndex]) {
        let world = &self.world;
        // Placed groups keep their single replica for a while after a cluster of one has grown.
        let has_only_copy = world.members().len() == 1
            || world.has_had_one_member()
            || world.plan().has_single_replicas;
        let mut may_report_loss = has_only_copy;
        let mut down_since_ms = world.now_ms();
        self.insist("a damaged node is not repaired", async || {
            let mut down = nodes.to_vec();
            down.retain(|node| !world.is_listening(*node));
            if down.is_empty() || self.shared.active.get() > 1 {
                down_since_ms = world.now_ms();
            }
            if has_only_copy && world.now_ms() - down_since_ms > OPERATOR_DELAY_MS {
                for &node in &down {
                    self.repair_offline(node).await;
                    may_report_loss = true;
                }
                down_since_ms = world.now_ms();
            }
            if !down.is_empty() {
                return Err(format!("{down:?} do not listen"));
            }
            for &node in nodes {
                ctl(world, node, &["scrub", "--full-speed"]).await?;
            }
            if may_report_loss {
                ctl(world, self.node, &["acknowledge_damage"]).await?;
            }
            let mut report = ctl(world, self.node, &["check_damage"]).await;
            if report.as_ref().is_err_and(|text| has_only_notices(text)) {
                ctl(world, self.node, &["acknowledge_damage"]).await?;
                report = ctl(world, self.node, &["check_damage"]).await;
            }
            let report = report?;
            // Until its next checkpoint, a start can still need the damaged record of an only copy.
            for &node in nodes.iter().filter(|_| has_only_copy) {
                world.terminate(node).await;
                if !world
                    .wait_until(2 * OPERATOR_DELAY_MS, || world.is_listening(node))
                    .await
                {
                    return Err(format!("n{node} does not start again"));
                }
            }
            Ok(report)
        })
        .await;
        self.await_equal_replicas().await;
    }

    async fn repair_offline(&self, node: NodeIndex) {
        let _outage = self.world.crash(node);
        let repair = self.world.run_on(node, || {
            let mut text = Vec::new();
            let verdict = check_dir(Path::new(DATA_DIR), &mut text, &mut || true);
            format!("{verdict:?}\n{}", String::from_utf8_lossy(&text))
        });
        let text = repair.await.unwrap_or_default();
        // A filler may replace an entry that the node applied from memory after the damage.
        raft::forget(node);
        ledger::note_repair(node);
        self.world
            .note(format_args!("n{node} check --repair: {text}"));
        self.world.reached("recovery: check --repair");
    }
}
