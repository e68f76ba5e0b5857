//! Repairs the store of a member that does not open, before the node starts.
//!
//! 1. [`Salvage::open`] reads the checkpoints and every intact record after them.
//! 2. The caller sends [`Salvage::requests`] to the peers, and passes their answers to
//!    [`Salvage::take`], until no request is left. Meanwhile it answers the peers' requests.
//! 3. [`Salvage::finish`] copies each group's entries after its checkpoint to a new segment, and
//!    makes the checkpoints start replay there.
//!
//! Nothing is written before the last step, and that step overwrites no record. After a crash in
//! it, the next start repeats all three.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_bytes::{GroupId, Location, MemberId, NodeId};
use leveret_storage::checkpoint::{self, CheckpointError, Covers};
use leveret_storage::disk::{DirLock, Disk};
use leveret_storage::offline::{self, Covered, Records, Survey};
use leveret_storage::{
    AppendError, DamagedRange, Journal, JournalConfig, JournalError, RecordHeader, RecordKind,
};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};

use super::entries::{Source, collect, holders_answers};
use super::log::{Payload, PiecedLog};
use super::message::{Fetch, Mark, Offered, WantedEntries, put_marks};
use super::progress::Progress;
use super::table::Action;
use crate::bootstrap::message::kind;
use crate::identity::Identity;
use crate::ids::DiskId;
use crate::peers::{Handler, Inbound};
use crate::raft::checkpoint::Head;
use crate::raft::codec::{decode_body, encode_body};
use crate::raft::types::{Body, LogId, Membership, Term, Vote, log_id, member_id};
use crate::{LogStoreConfig, METADATA_GROUP, OpenError, is_durable, is_placed, is_raft, power};

/// Limit on the bytes of copied entries that wait in memory for the disk.
const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

/// Why a store cannot be repaired.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// The journal cannot be read or continued.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// An entry cannot be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A checkpoint cannot be read or written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// Another file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether the peers' copies can help a member whose store failed to open with this error. The
/// caller must check that it knows the store's data version: an unknown format is then damage too.
pub fn is_damage(error: &OpenError) -> bool {
    match error {
        OpenError::Journal(error) => matches!(
            error,
            JournalError::Damaged(_)
                | JournalError::Unreadable { .. }
                | JournalError::MissingSegment { .. }
                | JournalError::ReplayBeyondEnd { .. }
                | JournalError::NotARecordBoundary { .. }
                | JournalError::Replay { .. }
                | JournalError::UnsupportedVersion { .. }
        ),
        OpenError::Checkpoint(error) => is_damaged_checkpoint(error),
        _ => false,
    }
}

fn is_damaged_checkpoint(error: &CheckpointError) -> bool {
    matches!(
        error,
        CheckpointError::Damaged(_)
            | CheckpointError::UnsupportedVersion { .. }
            | CheckpointError::Io { action: "read", .. }
    )
}

/// Checks the files that a checkpoint in the given directory refers to.
pub type Verify<'a> =
    &'a dyn Fn(&dyn Disk, &Path, &checkpoint::Checkpoint) -> Result<(), CheckpointError>;

/// The result of a repair.
#[derive(Clone, Debug, Default)]
pub struct Salvaged {
    /// The number of entries that were fetched from peers.
    pub entries: u64,
    /// The groups whose checkpoint or last entries were given up. Their leaders send them again.
    pub cut: Vec<GroupId>,
    /// The damaged parts of the journal. Live messages in them are still to be fetched.
    pub damage: Vec<DamagedRange>,
}

/// The repair of one store.
pub struct Salvage {
    disk: Arc<dyn Disk>,
    config: LogStoreConfig,
    identity: Identity,
    covered: Covered,
    /// How far each peer's disk had come. A peer that has less permits no cut.
    marks: BTreeMap<NodeId, Mark>,
    logs: RwLock<BTreeMap<GroupId, PiecedLog>>,
    /// Records are lost that may have been votes or the last entries of a group.
    has_unknown_loss: bool,
    /// The placed groups whose only replica was given up.
    deleted: Mutex<Vec<GroupId>>,
    outcome: Mutex<Salvaged>,
    lock: Mutex<Option<Box<dyn DirLock>>>,
}

/// One group's entries in a [`Salvage`].
pub(super) struct SalvagedLog<'a> {
    log: MappedRwLockReadGuard<'a, PiecedLog>,
    records: Records,
}

impl Source for SalvagedLog<'_> {
    fn previous(&mut self, id: LogId) -> Option<LogId> {
        self.log.previous(id)
    }

    fn payload(&mut self, id: LogId) -> Option<Bytes> {
        read_payload(&self.log, &mut self.records, id)
    }
}

fn read_payload(log: &PiecedLog, records: &mut Records, id: LogId) -> Option<Bytes> {
    match log.payload(id) {
        Payload::Missing => None,
        Payload::Stored(location) => records.read(*location).map(|record| record.payload),
        Payload::Fetched(payload) => Some(payload.clone()),
    }
}

/// The last membership of a log, unless an entry is missing or unreadable.
fn last_membership(log: &PiecedLog, records: &mut Records) -> Option<Membership> {
    for id in log.chain().ok()?.into_iter().rev() {
        if let Ok(Body::Membership(members)) = decode_body(read_payload(log, records, id)?) {
            return Some(members);
        }
    }
    Some(log.head.membership.membership().clone())
}

/// The logs during the replay of a damaged journal.
struct Replay {
    node: NodeId,
    logs: BTreeMap<GroupId, PiecedLog>,
    has_unknown_loss: bool,
}

impl Replay {
    fn without_checkpoint(node: NodeId) -> PiecedLog {
        let head = Head {
            member: member_id(node, 0),
            ..Head::default()
        };
        PiecedLog::new(head, Bytes::new(), Location::ZERO, true)
    }

    fn read_checkpoints(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        uuid: [u8; 16],
        verify: Verify<'_>,
    ) -> Result<Covered, CheckpointError> {
        let mut locations = Vec::new();
        for name in checkpoint::list(disk, dir)? {
            let group = name
                .strip_prefix("group-")
                .and_then(|n| n.parse().map(GroupId).ok());
            let Some(group) = group.filter(|group| is_raft(*group)) else {
                continue;
            };
            let read = checkpoint::read(disk, dir, &name).and_then(|found| {
                let verified = found.iter().try_for_each(|found| verify(disk, dir, found));
                verified.map(|()| found)
            });
            let found = match read {
                Err(error) if is_damaged_checkpoint(&error) => None,
                found => found?.filter(|found| found.covers.journal == uuid),
            };
            let log = found.and_then(|found| {
                let (head, state) = Head::decode(&found.data).ok()?;
                locations.push(found.covers.location);
                Some(PiecedLog::new(head, state, found.covers.location, false))
            });
            let log = log.unwrap_or_else(|| Replay::without_checkpoint(self.node));
            self.logs.insert(group, log);
        }
        Ok(Covered {
            uuid: Some(uuid),
            from: locations.iter().copied().min().unwrap_or_default(),
            end: locations.iter().copied().max().unwrap_or_default(),
        })
    }

    fn record(&mut self, header: &RecordHeader, location: Location, payload: Option<&[u8]>) {
        let is_deleted = is_placed(header.group) && !self.logs.contains_key(&header.group);
        if is_raft(header.group) && !is_deleted {
            let log = self.logs.entry(header.group);
            let log = log.or_insert_with(|| Replay::without_checkpoint(self.node));
            self.has_unknown_loss |= !log.replay(header, location, payload);
        }
    }

    fn damage(&mut self, survey: &Survey<'_>, range: &DamagedRange) {
        let is_segment_header = range.start.offset() == 0 && range.end != DamagedRange::TO_END;
        match survey.header_of(range) {
            Some(header) => self.record(&header, range.start, None),
            None if is_segment_header || !survey.blocks_replay(range) => {}
            None => {
                self.has_unknown_loss = true;
                let end = Location::new(range.start.segment(), range.end);
                for log in self.logs.values_mut() {
                    log.interrupt();
                    log.has_unknown_tail |= log.from < end;
                }
            }
        }
    }

    fn read_journal(&mut self, survey: &Survey<'_>, from: Location) -> Result<(), JournalError> {
        let mut ranges = survey.damage.iter().peekable();
        for &segment in survey.segments.range(from.segment()..) {
            survey.records(segment, &mut |record| {
                while let Some(range) = ranges.next_if(|range| range.start < record.location) {
                    self.damage(survey, range);
                }
                self.record(&record.header, record.location, Some(&record.payload));
            })?;
        }
        ranges.for_each(|range| self.damage(survey, range));
        Ok(())
    }
}

impl Salvage {
    /// Locks the store of the member `identity` and reads what is intact. Gives up each checkpoint
    /// in whose files `verify` finds damage. Changes nothing. Blocks.
    ///
    /// # Errors
    /// The store is in use, has a newer format, or cannot be read for a reason other than damage.
    pub fn open(
        config: &LogStoreConfig,
        disk: Arc<dyn Disk>,
        identity: &Identity,
        verify: Verify<'_>,
    ) -> Result<Salvage, SalvageError> {
        let checkpoints = config.dir.join("checkpoints");
        let lock = disk.lock(&checkpoints)?;
        let mut replay = Replay {
            node: identity.node,
            logs: BTreeMap::new(),
            has_unknown_loss: false,
        };
        let covered = replay.read_checkpoints(&*disk, &checkpoints, identity.journal, verify)?;
        let survey = offline::survey_replay(&*disk, &config.dir.join("journal"), covered)?;
        replay.read_journal(&survey, covered.from)?;
        let is_short = replay.logs.values().any(PiecedLog::ends_before_checkpoint);
        let outcome = Salvaged {
            damage: survey.damage,
            ..Salvaged::default()
        };
        Ok(Salvage {
            config: config.clone(),
            identity: identity.clone(),
            covered,
            marks: Progress::read(
                &*disk,
                &config.dir.join("cluster"),
                DiskId(identity.disk_id),
            )
            .marks,
            logs: RwLock::new(replay.logs),
            has_unknown_loss: replay.has_unknown_loss || is_short,
            deleted: Mutex::default(),
            outcome: Mutex::new(outcome),
            lock: Mutex::new(Some(lock)),
            disk,
        })
    }

    /// Permits the cut of all non-durable logs if the host has lost power, because the node then
    /// discards them when it starts. `boot_id` is the host's. Blocks.
    pub fn check_power(&self, boot_id: &[u8]) {
        if power::starts_new_epoch(&*self.disk, &self.config.dir.join("cluster"), boot_id) {
            for (group, log) in self.logs.write().iter_mut() {
                log.will_be_discarded = !is_durable(*group);
            }
        }
    }

    fn journal_dir(&self) -> PathBuf {
        self.config.dir.join("journal")
    }

    fn records(&self) -> Records {
        let (disk, uuid) = (Arc::clone(&self.disk), self.identity.journal);
        Records::new(disk, &self.journal_dir(), uuid)
    }

    /// The request to send to all peers for each group that is incomplete.
    pub fn requests(&self) -> Vec<(GroupId, Vec<u8>)> {
        let logs = self.logs.read();
        let requests = logs.iter().filter_map(|(group, log)| {
            let wanted = WantedEntries {
                group: *group,
                generation: log.generation(),
                anchor: log.wanted()?,
                first: log.first(),
            };
            let mut request = Fetch::Entries(wanted).encode();
            put_marks(&mut request, &self.marks);
            Some((*group, request))
        });
        requests.collect()
    }

    /// Takes the answers to a group's request, which was sent to `peers` nodes. Returns whether the
    /// repair has advanced.
    pub fn take(&self, group: GroupId, answers: &[Bytes], peers: usize) -> bool {
        let mut logs = self.logs.write();
        let Some(log) = logs.get_mut(&group) else {
            return false;
        };
        let (answers, is_everyone) = holders_answers(answers, peers);
        let wanted = log.wanted();
        let fetched: u64 = answers.iter().map(|offered| log.add(offered)).sum();
        self.outcome.lock().entries += fetched;
        if fetched > 0 || log.wanted() != wanted {
            return true;
        }
        let gives_up = wanted.is_some() && log.action(&answers, is_everyone, false) == Action::Cut;
        if gives_up {
            log.give_up();
            self.outcome.lock().cut.push(group);
        }
        gives_up
    }

    /// Replaces the entry of a group that none of the `peers` has. Call with the answers for which
    /// [`Salvage::take`] returned `false`. `filler` makes the replacement from the later entries.
    /// The only replica of a placed group is deleted if it has no checkpoint. Returns whether the
    /// repair has advanced. Blocks.
    pub fn replace_lost(
        &self,
        group: GroupId,
        (answers, peers): (&[Bytes], usize),
        filler: impl FnOnce(&mut dyn Iterator<Item = Bytes>) -> Bytes,
    ) -> bool {
        let (answers, is_everyone) = holders_answers(answers, peers);
        let mut logs = self.logs.write();
        let mut log = logs
            .get_mut(&group)
            .filter(|log| log.action(&answers, is_everyone, true) == Action::GiveUp);
        let is_only_replica = is_placed(group) && answers.is_empty();
        if is_only_replica && log.as_ref().is_some_and(|log| log.lacks_checkpoint) {
            logs.remove(&group);
            self.deleted.lock().push(group);
            return true;
        }
        if log
            .as_mut()
            .is_some_and(|log| log.link_across_terms(&answers))
        {
            return true;
        }
        let Some((id, log)) = log.and_then(|log| Some((log.lost_entry(&answers)?, log))) else {
            return false;
        };
        if id.index == 0 && answers.is_empty() {
            // A log begins with its members. With a filler there, the group would have no voter.
            let members = Membership::new_with_defaults(vec![[log.head.member].into()], []);
            log.replace(id, encode_body(&Body::Membership(members)));
            return true;
        }
        let (mut records, mut is_readable) = (self.records(), true);
        let payload = filler(&mut log.after(id).into_iter().map_while(|later| {
            let payload = read_payload(log, &mut records, later);
            is_readable &= payload.is_some();
            payload
        }));
        if is_readable {
            log.replace(id, payload);
        }
        is_readable
    }

    /// Links two entries of a group that have consecutive indexes, different terms, and damage
    /// between them. That damage could hide a truncation, so call only if the node has no peer to
    /// ask. Returns whether the repair has advanced.
    pub fn link_consecutive(&self, group: GroupId) -> bool {
        let mut logs = self.logs.write();
        logs.get_mut(&group)
            .is_some_and(|log| log.link_over(0, None))
    }

    /// Completes each base queue group's change to this member alone, if its final membership is
    /// lost. The joint one needs the vote of a removed node. Call only if the node has no peer, and
    /// once no request is left. Blocks.
    pub fn complete_shrinks(&self) {
        let (mut logs, mut records) = (self.logs.write(), self.records());
        for (group, log) in logs.iter_mut() {
            let is_base = *group != METADATA_GROUP && !is_placed(*group);
            if is_base && let Some(latest) = last_membership(log, &mut records) {
                log.complete_shrink(&latest);
            }
        }
    }

    /// The groups that have a checkpoint.
    pub fn groups(&self) -> Vec<GroupId> {
        let logs = self.logs.read();
        let groups = logs.iter().filter(|(_, log)| !log.lacks_checkpoint);
        groups.map(|(group, _)| *group).collect()
    }

    /// The placed groups whose checkpoint is damaged and has not been given up.
    pub fn placed_groups_without_checkpoint(&self) -> Vec<GroupId> {
        let logs = self.logs.read();
        let groups = logs.iter().filter(|(_, log)| log.lacks_checkpoint);
        let groups = groups.map(|(group, _)| *group);
        groups.filter(|group| is_placed(*group)).collect()
    }

    /// The state machine's part of a group's checkpoint. Call before [`Salvage::finish`].
    pub fn state(&self, group: GroupId) -> Bytes {
        let logs = self.logs.read();
        logs.get(&group)
            .map(|log| log.state.clone())
            .unwrap_or_default()
    }

    /// Passes the index and the payload of each entry after a group's checkpoint to `visit`. A
    /// missing entry has no payload. Blocks.
    pub fn visit_entries(&self, group: GroupId, visit: &mut dyn FnMut(u64, Option<Bytes>)) {
        let (logs, mut records) = (self.logs.read(), self.records());
        let Some(log) = logs.get(&group) else { return };
        let mut next = log.first();
        for id in log.known() {
            (next..id.index).for_each(|index| visit(index, None));
            visit(id.index, read_payload(log, &mut records, id));
            next = id.index + 1;
        }
    }

    pub(super) fn source(&self, wanted: &WantedEntries) -> Option<SalvagedLog<'_>> {
        let log = RwLockReadGuard::try_map(self.logs.read(), |logs| logs.get(&wanted.group));
        let log = log.ok().filter(|l| l.generation() == wanted.generation)?;
        let records = self.records();
        Some(SalvagedLog { log, records })
    }

    /// Answers a peer's request for entries while this node's groups do not run. Blocks.
    pub fn answer(&self, wanted: &WantedEntries) -> Vec<u8> {
        let mut offered = match self.logs.read().get(&wanted.group) {
            Some(log) => Offered {
                is_whole: log.wanted().is_none(),
                generation: log.generation(),
                first: log.first(),
                last: log.last(),
                ..Offered::default()
            },
            None => Offered::default(),
        };
        if let Some(mut source) = self.source(wanted) {
            offered.entries = collect(wanted, &mut [&mut source]);
        }
        offered.encode()
    }

    /// Writes the repaired logs and checkpoints, and unlocks the store. Call once no request is
    /// left. Blocks.
    ///
    /// # Errors
    /// A file cannot be written, or a record has become unreadable since [`Salvage::open`].
    pub fn finish(&self) -> Result<Salvaged, SalvageError> {
        let _lock = self.lock.lock().take();
        let (disk, logs) = (&*self.disk, self.logs.read());
        let survey = offline::survey_replay(disk, &self.journal_dir(), self.covered)?;
        let cluster_dir = self.config.dir.join("cluster");
        let mut progress = Progress::read(disk, &cluster_dir, DiskId(self.identity.disk_id));
        progress.end_boot(survey.records_end());
        progress.is_recovering |= self.has_unknown_loss || logs.values().any(|log| log.was_cut);
        let unknown = logs.iter().filter(|(_, log)| log.has_unknown_tail);
        progress
            .unknown_tails
            .extend(unknown.map(|(group, _)| *group));
        progress.write(disk, &cluster_dir)?;

        let from = survey.resume(self.config.segment_size_bytes)?;
        self.copy_entries(&logs, from)?;
        let checkpoints = self.config.dir.join("checkpoints");
        let covers = |group, location, id: LogId| Covers {
            journal: self.identity.journal,
            location,
            group,
            index: id.index,
            term: id.leader_id.term.0,
        };
        // The node then finds that the replica is missing, and records the loss.
        for group in self.deleted.lock().iter() {
            checkpoint::remove(disk, &checkpoints, &format!("group-{group}"))?;
        }
        for (group, log) in logs.iter() {
            // Damage can hide the vote of a term whose entries are intact. No member has the id 0.
            let term = log.last().map_or(Term(0), |id| id.leader_id.term);
            let is_behind = log.head.vote.map_or(Term(0), |vote| vote.leader_id.term) < term;
            let head = Head {
                purged: log.head.applied,
                vote: is_behind
                    .then(|| Vote::new(term, MemberId(0)))
                    .or(log.head.vote),
                ..log.head.clone()
            };
            let covers = covers(*group, from, head.applied.unwrap_or(log_id(Term(0), 0)));
            let (name, data) = (format!("group-{group}"), head.encode(&log.state));
            checkpoint::write(disk, &checkpoints, &name, &covers, &data)?;
        }
        // Without this marker, replay starts at the beginning of the journal.
        let marker = covers(GroupId(0), Location::ZERO, log_id(Term(0), 0));
        checkpoint::write(disk, &checkpoints, "round", &marker, &[])?;
        drop(logs);
        for log in self.logs.write().values_mut() {
            log.state = Bytes::new();
        }
        Ok(self.outcome.lock().clone())
    }

    fn copy_entries(
        &self,
        logs: &BTreeMap<GroupId, PiecedLog>,
        from: Location,
    ) -> Result<(), SalvageError> {
        let config = JournalConfig {
            segment_size_bytes: self.config.segment_size_bytes,
            ..JournalConfig::new(self.journal_dir())
        };
        let (disk, events) = (Arc::clone(&self.disk), Box::new(|_| {}));
        let (journal, _) = Journal::open_manual(config, disk, events, from, &mut |_| Ok(()))?;
        let mut records = self.records();
        for (group, log) in logs {
            let unreadable = |id| io::Error::other(format!("entry {id} of group {group} is lost"));
            for id in log.chain().map_err(unreadable)? {
                let payload = read_payload(log, &mut records, id).ok_or_else(|| unreadable(id))?;
                let term = id.leader_id.term;
                journal.append(
                    RecordKind::Entry,
                    0,
                    *group,
                    id.index,
                    term.0,
                    payload,
                    false,
                )?;
                if journal.pending_bytes() > UNWRITTEN_BYTES_MAX {
                    journal.wait_durable(journal.end())?;
                }
            }
        }
        journal.wait_durable(journal.end())?;
        journal.close();
        Ok(())
    }
}

/// Serves the bootstrap connections of a node that waits for its repair.
impl Handler for Salvage {
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        let answered = crate::bootstrap::driver::answer_all(inbound, async move |asker, frame| {
            let is_peer =
                frame.header.kind == kind::FETCH && asker.cluster == self.identity.cluster;
            let (true, Ok(Fetch::Entries(wanted))) = (is_peer, Fetch::decode(&frame.body)) else {
                return Err("it is repairing its damaged store from its peers".to_owned());
            };
            let salvage = Arc::clone(&self);
            let answer = leveret_host::spawn_blocking(move || salvage.answer(&wanted));
            answer.await.map_err(|error| error.to_string())
        });
        Box::pin(answered)
    }
}
