//! Tests Raft logs in a shared journal, with a simulated power cut at every disk operation.
//! Recovery must keep all acknowledged data, invent none, and restore all groups to the same point
//! in time.

mod lost_checkpoint;

use std::any::Any;
use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use leveret_bytes::{GroupId, Location, MemberId};
use leveret_cluster::raft::checkpoint::Head;
use leveret_cluster::raft::log_storage::{LogStorage, RaftLog};
use leveret_cluster::raft::runtime::NodeRuntime;
use leveret_cluster::raft::snapshot::{
    MemorySink, Received, SnapshotHandle, SnapshotSink, SnapshotSource, memory_source,
};
use leveret_cluster::raft::state_machine::{Committed, ReplicatedState, StateMachine};
use leveret_cluster::raft::types::{
    Body, Entry, LogId, Payload, SnapshotMeta, StoredMembership, Term, TokioTypes, Vote, log_id,
};
use leveret_cluster::{LogStore, OpenError, RecoveredGroup, is_durable};
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::{JournalError, NewRecord, RecordKind, Wait};
use openraft::rt::{AsyncRuntime, Oneshot, Watch};
use openraft::storage::{
    IOFlushed, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};

use crate::common::*;

type Storage = LogStorage<NodeRuntime>;
type Answer = <<NodeRuntime as AsyncRuntime>::Oneshot as Oneshot>::Receiver<std::io::Result<()>>;

const GROUPS: [GroupId; 3] = [GroupId(0), GroupId(256), GroupId(512)];

/// A small random number generator; the same seed gives the same run.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

/// The model of a group's log.
#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: Vec<(LogId, Bytes)>,
}

impl State {
    fn next_index(&self) -> u64 {
        let last = self.entries.last().map(|(id, _)| *id).or(self.purged);
        last.map_or(0, |id| id.index + 1)
    }
}

/// Runs a future while stepping the journal. Returns `None` if a power cut leaves it pending.
fn drive<T>(store: &LogStore, disk: &SimDisk, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return Some(value);
        }
        if !store.step(false) || disk.power_is_cut() {
            // Poll once more, because a journal failure completes its waiters.
            return match future.as_mut().poll(&mut context) {
                Poll::Ready(value) => Some(value),
                Poll::Pending => None,
            };
        }
    }
}

struct Run {
    disk: SimDisk,
    store: Arc<LogStore>,
    logs: Vec<Storage>,
    states: Vec<State>,
    /// The states of all groups after each record, in the order of the journal.
    history: Vec<Vec<State>>,
    /// Unacknowledged appends: the group, and the history index that each acknowledgement
    /// guarantees.
    open: Vec<(usize, usize, Answer)>,
    /// The history index that must survive a power cut. `written` must survive a kill.
    durable: usize,
    written: usize,
    failed: bool,
}

impl Run {
    fn begin(disk: SimDisk) -> Result<Run, OpenError> {
        let (store, mut recovered) = try_open(&sim(&disk), Path::new("n"), true)?;
        let logs: Vec<Storage> = GROUPS
            .iter()
            .map(|group| storage(&store, *group, recovered.take_raft(*group)))
            .collect();
        let states: Vec<State> = logs.iter().map(state_of).collect();
        Ok(Run {
            disk,
            store,
            logs,
            history: vec![states.clone()],
            states,
            open: Vec::new(),
            durable: 0,
            written: 0,
            failed: false,
        })
    }

    fn note(&mut self) {
        self.history.push(self.states.clone());
    }

    /// Collects the acknowledgements of completed appends.
    fn answers(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        let (mut durable, mut written) = (self.durable, self.written);
        self.open.retain_mut(|(group, at, answer)| {
            let Poll::Ready(answer) = pin!(answer).poll(&mut context) else {
                return true;
            };
            if matches!(answer, Ok(Ok(()))) {
                written = written.max(*at);
                if is_durable(GROUPS[*group]) {
                    durable = durable.max(*at);
                }
            }
            false
        });
        (self.durable, self.written) = (durable, written);
    }

    fn step(&mut self, random: &mut Random) {
        let group = random.below(3) as usize;
        let Run {
            disk, store, logs, ..
        } = self;
        let log = &mut logs[group];
        let state = &mut self.states[group];
        match random.below(20) {
            0..=8 => {
                let term = state.vote.map_or(Term(1), |vote| vote.leader_id.term);
                let first = state.next_index();
                let count = 1 + random.below(4);
                let mut entries = Vec::new();
                for index in first..first + count {
                    let len = match random.below(8) {
                        0 => 3000 + random.below(3000),
                        _ => random.below(120),
                    };
                    let data = vec![random.next() as u8; len as usize];
                    let body = Body::Normal(Payload::copied(&data));
                    let (log_id, location) = (log_id(term, index), Location::ZERO);
                    entries.push(Entry {
                        log_id,
                        body,
                        location,
                    });
                }
                let (done_tx, done_rx) = <NodeRuntime as AsyncRuntime>::Oneshot::channel();
                let appended = drive(
                    store,
                    disk,
                    log.append(entries.clone(), IOFlushed::signal(done_tx)),
                );
                let Some(Ok(())) = appended else {
                    self.failed = true;
                    return;
                };
                for entry in entries {
                    let Body::Normal(payload) = entry.body else {
                        continue;
                    };
                    self.states[group]
                        .entries
                        .push((entry.log_id, payload.data()));
                    self.note();
                }
                self.open.push((group, self.history.len() - 1, done_rx));
            }
            9..=11 => {
                let term = state.vote.map_or(Term(1), |vote| vote.leader_id.term);
                let vote = Vote {
                    committed: random.below(2) == 0,
                    ..Vote::new(Term(term.0 + random.below(3)), MemberId(random.below(4)))
                };
                state.vote = Some(vote);
                self.note();
                let Run {
                    disk, store, logs, ..
                } = self;
                match drive(store, disk, logs[group].save_vote(&vote)) {
                    // A saved vote is durable in every group, and so are all earlier records.
                    Some(Ok(())) => {
                        self.durable = self.history.len() - 1;
                        self.written = self.durable;
                    }
                    _ => self.failed = true,
                }
            }
            12..=13 => {
                let kept = random.below(state.entries.len() as u64 + 1) as usize;
                let last = match kept {
                    0 => state.purged,
                    kept => Some(state.entries[kept - 1].0),
                };
                state.entries.truncate(kept);
                self.failed |=
                    !matches!(drive(store, disk, log.truncate_after(last)), Some(Ok(())));
                self.note();
            }
            14 => {
                let past = random.below(30) == 0;
                let upto = match (past, state.entries.len()) {
                    (true, _) => log_id(
                        state.vote.map_or(Term(1), |vote| vote.leader_id.term),
                        state.next_index() + 5,
                    ),
                    (false, 0) => return,
                    (false, len) => state.entries[random.below(len as u64) as usize].0,
                };
                state.entries.retain(|(id, _)| id.index > upto.index);
                state.purged = Some(upto);
                self.failed |= !matches!(drive(store, disk, log.purge(upto)), Some(Ok(())));
                self.note();
            }
            15 => self.checkpoint(group),
            16 => self.reclaim(),
            _ => {
                store.step(random.below(2) == 0);
            }
        }
    }

    /// Writes a checkpoint as the state machine does, after syncing the journal.
    fn checkpoint(&mut self, group: usize) {
        let log = self.logs[group].log();
        let position = log.position();
        let head = Head {
            vote: position.vote,
            purged: position.purged,
            ..Head::default()
        };
        let journal = self.store.journal();
        if journal.wait_durable(position.end).is_err() {
            self.failed = true;
            return;
        }
        self.durable = self.history.len() - 1;
        self.written = self.durable;
        let data = head.encode(b"");
        let written =
            self.store
                .write_raft_checkpoint(GROUPS[group], position.replay_from, None, &data);
        self.failed |= written.is_err();
    }

    /// Checkpoints all groups and removes the covered segments.
    fn reclaim(&mut self) {
        for group in 0..GROUPS.len() {
            self.checkpoint(group);
        }
        if self.failed || self.store.finish_round().is_err() {
            self.failed = true;
            return;
        }
        // Nothing moved since the checkpoints.
        let covered = self.logs.iter().map(|log| log.log().position().replay_from);
        let first = covered.min().map_or(0, |first| first.segment());
        for segment in self.store.journal().segments() {
            if segment.sealed && segment.id < first {
                let _ = self.store.journal().remove_segment(segment.id);
            }
        }
    }

    /// Reopens the store, and asserts that it matches the history at index `least` or later.
    fn check(self, least: usize, context: &str) -> Run {
        let Run {
            disk,
            store,
            logs,
            history,
            ..
        } = self;
        drop(logs);
        drop(store);
        let run = Run::begin(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        let found = &history[history.len().min(least)..]
            .iter()
            .position(|states| *states == run.states);
        if found.is_none() {
            let before = history.iter().rposition(|states| *states == run.states);
            panic!(
                "{context}: not one of the {} last states of {}; one before: {before:?}\n{:#?}\n{:#?}",
                history.len() - least,
                history.len(),
                run.states,
                history[least]
            );
        }
        for log in &run.logs {
            check_walk(log.log(), context);
        }
        run
    }
}

fn storage(store: &Arc<LogStore>, group: GroupId, recovered: RecoveredGroup) -> Storage {
    LogStorage::new(RaftLog::new(
        group,
        is_durable(group),
        Arc::clone(store.journal()),
        Arc::clone(store.flushes()),
        recovered.index,
    ))
}

fn state_of(storage: &Storage) -> State {
    let log = storage.log();
    let entries = log
        .entries(0, u64::MAX, u64::MAX)
        .expect("entries are read");
    State {
        vote: log.with_index(|index| index.vote()),
        purged: log.with_index(|index| index.purged()),
        entries: entries
            .into_iter()
            .map(|entry| match entry.body {
                Body::Normal(payload) => (entry.log_id, payload.data()),
                other => panic!("{other:?}"),
            })
            .collect(),
    }
}

/// Asserts that if `follows` holds, no other entry of the group lies between the two in the
/// journal.
fn check_walk(log: &RaftLog, context: &str) {
    let (first, next) = log.with_index(|index| (index.first_index(), index.next_index()));
    for index in first + 1..next {
        let (before, here, follows) = log.with_index(|known| {
            let before = known.location_of(index - 1).unwrap();
            (
                before,
                known.location_of(index).unwrap(),
                known.follows(index),
            )
        });
        let met = log
            .journal()
            .walk(before)
            .map(|record| record.expect("a record"))
            .filter(|record| {
                record.header.group == log.group() && record.header.kind == RecordKind::Entry
            })
            .nth(1)
            .expect("the entry itself");
        if follows {
            assert_eq!(
                met.location,
                here,
                "{context}: group {} entry {index}",
                log.group()
            );
        }
        // A needless barrier between adjacent entries only costs performance.
        let barrier = log.with_index(|index| index.barrier());
        assert!(follows || barrier.is_some_and(|barrier| barrier > before));
    }
}

/// Runs `steps`, with an optional power cut at operation `cut`. Returns the disk operation count.
fn run(seed: u64, steps: usize, cut: Option<u64>) -> u64 {
    let context = format!("seed {seed}, cut at {cut:?}");
    let mut random = Random(seed);
    let disk = SimDisk::new();
    let mut run = Run::begin(disk.clone()).expect("a new store");
    let before = disk.operations();
    if let Some(cut) = cut {
        disk.fail(cut, Fault::PowerCut);
    }
    for _ in 0..steps {
        run.step(&mut random);
        run.answers();
        if run.failed || disk.power_is_cut() {
            break;
        }
        for (storage, state) in run.logs.iter().zip(&run.states) {
            assert_eq!(state_of(storage), *state, "{context}");
        }
    }
    assert!(cut.is_some() || !run.failed, "{context}");
    run.answers();
    let done = disk.operations() - before;
    let (durable, written) = (run.durable, run.written);
    if cut.is_some() {
        disk.crash(seed ^ cut.unwrap_or(0));
        run = run.check(durable, &context);
    } else {
        run = run.check(written, &context);
    }
    // Continue from the recovered state, then kill the process without a power cut.
    for _ in 0..20 {
        run.step(&mut random);
        run.answers();
        assert!(!run.failed, "{context}");
    }
    let written = run.written;
    let context = format!("{context}, again");
    run.check(written, &context);
    done
}

#[test]
fn acknowledged_records_survive_power_cut_at_every_operation() {
    let mut cuts = 0;
    for seed in 0..3 {
        let operations = run(seed, 120, None);
        for cut in 1..=operations {
            run(seed, 120, Some(cut));
            cuts += 1;
        }
    }
    println!("{cuts} power cuts");
    assert!(cuts > 300, "{cuts}");
}

#[test]
fn random_histories_survive_power_cut() {
    for seed in 1000..1100 {
        let operations = run(seed, 200, None);
        run(seed, 200, Some(1 + seed * 7919 % operations));
    }
}

#[test]
fn recovery_needs_no_removed_segment() {
    // This also confirms that the random workload does remove segments.
    let mut random = Random(3);
    let mut run = Run::begin(SimDisk::new()).expect("a new store");
    for _ in 0..1500 {
        run.step(&mut random);
        run.answers();
    }
    let first = run.store.journal().segments().first().map(|s| s.id);
    assert!(first.is_some_and(|first| first > 3), "{first:?}");
    let written = run.written;
    run.check(written, "after removals");
}

#[test]
fn a_read_has_at_least_one_entry_and_about_a_mebibyte() {
    let disk = SimDisk::new();
    let mut run = Run::begin(disk).expect("a new store");
    let big = |index| Entry {
        log_id: log_id(Term(1), index),
        body: Body::Normal(Payload::copied(&vec![1; 600 << 10])),
        location: Location::ZERO,
    };
    let log = &mut run.logs[1];
    let append = |log: &mut Storage, entries: Vec<Entry>| {
        let appended = log.append(entries, IOFlushed::<TokioTypes>::noop());
        drive(&run.store, &run.disk, appended)
            .expect("at once")
            .expect("appended");
    };
    append(log, (0..4).map(big).collect());
    append(
        log,
        vec![Entry {
            body: Body::Normal(Payload::copied(&vec![2; 3 << 20])),
            ..big(4)
        }],
    );
    let mut read = |start, end| {
        let read = drive(
            &run.store,
            &run.disk,
            log.limited_get_log_entries(start, end),
        );
        let read = read.expect("at once").expect("read");
        read.iter()
            .map(|entry| entry.log_id.index)
            .collect::<Vec<_>>()
    };
    for written in [false, true] {
        assert_eq!(read(0, 5), [0]);
        assert_eq!(read(3, 5), [3]);
        assert_eq!(read(4, 5), [4]);
        assert_eq!(read(5, 9), [0; 0]);
        if !written {
            run.store.step(true);
        }
    }
}

#[test]
fn stream_of_entries_ends_at_an_unreadable_entry() {
    let mut run = Run::begin(SimDisk::new()).expect("a new store");
    let entry = Entry {
        log_id: log_id(Term(1), 0),
        body: Body::Normal(Payload::copied(b"payload")),
        location: Location::ZERO,
    };
    let appended = run.logs[1].append([entry], IOFlushed::<TokioTypes>::noop());
    drive(&run.store, &run.disk, appended).unwrap().unwrap();
    run.store.step(true);
    // After a restart, the entry is only on the disk.
    let mut run = Run::begin(run.disk.copy()).expect("the store opens");
    for path in run.disk.paths() {
        run.disk.set_unreadable(&path, 0..usize::MAX);
    }
    let log = &mut run.logs[1];
    let read = async { log.entries_stream(0..1).await.take(2).collect().await };
    let read: Vec<_> = drive(&run.store, &run.disk, read).expect("at once");
    assert!(matches!(read[..], [Err(_)]), "{read:?}");
}

#[test]
fn transient_group_acknowledges_without_sync() {
    let mut run = Run::begin(SimDisk::new()).expect("a new store");
    let before = run.disk.operations();
    let mut answers = Vec::new();
    for group in [1, 2] {
        let entry = Entry {
            log_id: log_id(Term(1), 0),
            body: Body::Blank,
            location: Location::ZERO,
        };
        let (done_tx, done_rx) = <NodeRuntime as AsyncRuntime>::Oneshot::channel();
        let appended = run.logs[group].append([entry], IOFlushed::signal(done_tx));
        drive(&run.store, &run.disk, appended)
            .expect("at once")
            .expect("appended");
        answers.push(done_rx);
        if group == 2 {
            break;
        }
        // Flush the durable group's entry first, so that the transient one is written separately.
        run.store.step(false);
    }
    let journal = run.store.journal();
    let durable = journal.durable();
    run.store.step(false);
    assert_eq!(journal.durable(), durable, "nobody waits for the sync");
    assert_eq!(journal.written(), journal.end());
    for done_rx in &mut answers {
        assert!(matches!(done_rx.try_recv(), Ok(Ok(()))));
    }
    assert!(run.disk.operations() > before);
}

/// A truncation must be reported even if the next entry is one that the machine never sees, such as
/// a new leader's blank entry.
#[test]
fn truncation_barrier_carries_across_blank_entry() {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    let mut log = storage(&store, GroupId(256), RecoveredGroup::default());
    let seen = Remember::default();
    let entry = |term, index, data: Option<&[u8]>| Entry {
        log_id: log_id(term, index),
        body: data.map_or(Body::Blank, |data| Body::Normal(Payload::copied(data))),
        location: Location::ZERO,
    };
    let lists = [
        vec![
            entry(Term(1), 0, Some(b"a")),
            entry(Term(1), 1, Some(b"lost")),
        ],
        vec![
            entry(Term(2), 1, None),
            entry(Term(2), 2, Some(b"b")),
            entry(Term(2), 3, Some(b"c")),
        ],
    ];
    for entries in lists {
        let first = entries[0].log_id.index;
        drive(&store, &disk, async {
            if first > 0 {
                let last = Some(log_id(Term(1), first - 1));
                log.truncate_after(last).await.expect("truncated");
            }
            let callback = IOFlushed::noop();
            log.append(entries, callback).await.expect("appended");
        })
        .expect("no fault");
    }
    let (term, _) = <NodeRuntime as AsyncRuntime>::Watch::channel(None);
    let machine = StateMachine::<NodeRuntime, Remember>::new(
        seen.clone(),
        MemberId(0),
        None,
        Location::ZERO,
        Arc::clone(&store),
        Arc::clone(log.log()),
        term,
    );
    let (mut machine, _) = drive(&store, &disk, machine)
        .expect("no fault")
        .expect("a new machine");
    // Apply each entry in its own batch.
    for entry in log.log().entries(0, 4, u64::MAX).expect("there") {
        let one = futures_util::stream::iter([Ok((entry, None))]);
        drive(&store, &disk, machine.apply(one))
            .expect("no fault")
            .expect("applied");
    }
    assert_eq!(seen.data(), ["a", "b", "c"]);
    let follows: Vec<bool> = seen.0.lock().places.iter().map(|(_, f)| *f).collect();
    assert_eq!(follows, [false, false, true]);
}

/// Applied entries are committed, so a leader that contradicts them has lost data.
#[test]
fn applied_entries_cannot_be_truncated() {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    let mut log = storage(&store, GroupId(256), RecoveredGroup::default());
    let entry = |index| Entry {
        log_id: log_id(Term(1), index),
        body: Body::Blank,
        location: Location::ZERO,
    };
    drive(&store, &disk, async {
        let entries: Vec<Entry> = (0..5).map(entry).collect();
        let appended = log.append(entries, IOFlushed::noop()).await;
        appended.expect("appended");
        log.log().applied(3);
        let back = log.truncate_after(Some(log_id(Term(1), 2))).await;
        let reason = back.expect_err("applied").to_string();
        assert!(reason.contains("committed entries of group 256 after index 2"));
        let open = log.truncate_after(Some(log_id(Term(1), 3))).await;
        open.expect("4 was not applied");
    })
    .expect("no fault");
}

/// Truncated entries may extend past the snapshot, and stay in the journal as long as earlier ones.
#[test]
fn restart_after_snapshot_skips_truncated_entries() {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    let mut log = storage(&store, GroupId(256), RecoveredGroup::default());
    let entry = |term, index| Entry {
        log_id: log_id(term, index),
        body: Body::Blank,
        location: Location::ZERO,
    };
    let (term, _) = <NodeRuntime as AsyncRuntime>::Watch::channel(None);
    drive(&store, &disk, async {
        let entries = (0..3).map(|index| entry(Term(1), index));
        let lost = (3..7).map(|index| entry(Term(3), index));
        let appended = log.append(entries.chain(lost), IOFlushed::noop()).await;
        appended.expect("appended");
        let machine = StateMachine::<NodeRuntime, Remember>::new(
            Remember::default(),
            MemberId(0),
            None,
            Location::ZERO,
            Arc::clone(&store),
            Arc::clone(log.log()),
            term,
        );
        let (mut machine, _) = machine.await.expect("a new machine");
        let back = log.truncate_after(Some(log_id(Term(1), 2))).await;
        back.expect("truncated");
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(Term(4), 4)),
            last_membership: StoredMembership::default(),
        };
        let received = SnapshotHandle::Received(Received::new(Box::new(Bytes::new())));
        let installed = machine.install_snapshot(&meta, received).await;
        installed.expect("installed");
    })
    .expect("no fault");
    drop((log, store));
    disk.kill();
    let (_, mut recovered) = open(&sim(&disk), Path::new("n"), true);
    let found = recovered.take_raft(GroupId(256)).index;
    assert_eq!(found.last(), Some(log_id(Term(4), 4)));
    assert_eq!(found.first_index(), 5);
}

/// A machine that relocates a message while its checkpoint is taken.
struct Moving(Arc<LogStore>);

impl ReplicatedState for Moving {
    fn apply(&mut self, _: &mut dyn Iterator<Item = Committed>) {}

    fn checkpoint(&mut self) -> Vec<u8> {
        let message = Bytes::from_static(b"a message");
        let journal = self.0.journal();
        journal
            .append(RecordKind::Relocated, 0, GroupId(256), 0, 0, message, false)
            .expect("room");
        Vec::new()
    }

    fn restore(&mut self, _: Bytes) -> std::io::Result<()> {
        Ok(())
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        memory_source(Bytes::new())
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        Box::new(MemorySink::default())
    }

    fn install(&mut self, _: Box<dyn Any + Send>) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn checkpoint_waits_until_referenced_records_are_durable() {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    let log = storage(&store, GroupId(256), RecoveredGroup::default());
    let (term, _) = <NodeRuntime as AsyncRuntime>::Watch::channel(None);
    drive(&store, &disk, async {
        let machine = StateMachine::<NodeRuntime, Moving>::new(
            Moving(Arc::clone(&store)),
            MemberId(0),
            None,
            Location::ZERO,
            Arc::clone(&store),
            Arc::clone(log.log()),
            term,
        );
        let (mut machine, _) = machine.await.expect("a new machine");
        let mut builder = machine.get_snapshot_builder().await;
        builder.build_snapshot().await.expect("a checkpoint");
    })
    .expect("no fault");
    let journal = store.journal();
    assert!(journal.durable() >= journal.end());
}

/// The log is purged up to the checkpoint found at startup, so a power cut must not revert it.
#[test]
fn checkpoint_found_at_startup_is_durable() {
    for seed in 0..20 {
        let disk = SimDisk::new();
        let applied = || {
            let (store, mut recovered) = open(&sim(&disk), Path::new("n"), true);
            let checkpoint = recovered.take_raft(GroupId(256)).checkpoint;
            (store, checkpoint.and_then(|(head, _)| head.applied))
        };
        let (store, _) = applied();
        let write = |index| {
            let applied = Some(log_id(Term(1), index));
            let head = Head {
                applied,
                ..Head::default()
            };
            let from = store.journal().end();
            store.write_raft_checkpoint(GroupId(256), from, applied, &head.encode(b""))
        };
        write(1).expect("no fault");
        // Fail just after the rename. The steps are: remove a leftover, create, write, sync,
        // rename.
        disk.fail(6, Fault::PowerCut);
        write(2).expect_err("the directory is not synced");
        drop(store);
        disk.kill();
        let (store, found) = applied();
        assert_eq!(found, Some(log_id(Term(1), 2)));
        drop(store);
        disk.crash(seed);
        assert_eq!(applied().1, found, "seed {seed}");
    }
}

#[test]
fn checkpoints_are_not_read_while_another_process_may_replace_them() {
    let (disk, dir) = (SimDisk::new(), Path::new("data"));
    let _first = open(&sim(&disk), dir, true);
    let checkpoint = dir.join("checkpoints").join("group-256.checkpoint");
    disk.set_content(&checkpoint, b"of a moment ago");
    let second = try_open(&sim(&disk), dir, true).err();
    let in_use = matches!(second, Some(OpenError::Journal(JournalError::InUse { .. })));
    assert!(in_use, "{second:?}");
}

/// Replay would reject the gap at every later start.
#[test]
fn entries_with_gap_are_not_written() {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    let mut log = storage(&store, GroupId(256), RecoveredGroup::default());
    drive(&store, &disk, async {
        for (indexes, follow) in [([0, 1], true), ([3, 4], false), ([2, 4], false)] {
            let entries = indexes.map(|index| Entry {
                log_id: log_id(Term(1), index),
                body: Body::Blank,
                location: Location::ZERO,
            });
            let appended = log.append(entries, IOFlushed::noop()).await;
            assert_eq!(appended.is_ok(), follow, "{indexes:?}");
        }
    })
    .expect("no fault");
    while store.step(true) {}
    drop((log, store));
    let (_, mut recovered) = open(&sim(&disk), Path::new("n"), true);
    assert_eq!(
        recovered.take_raft(GroupId(256)).index.last(),
        Some(log_id(Term(1), 1))
    );
}

/// Log appends must not block, because the same threads send heartbeats. Snapshot data must block,
/// because nothing else bounds it.
#[test]
fn stalled_disk_blocks_snapshot_data_but_not_log_appends() {
    const TIME: Duration = Duration::from_secs(20);
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), false);
    let (stall, stalls) = mpsc::channel();
    let (go, goes) = mpsc::channel::<()>();
    // This flush callback blocks the writer until `go` is dropped.
    let wait = Box::new(move |_: std::io::Result<()>| {
        let _ = stall.send(());
        let _ = goes.recv();
    });
    let end = store.journal().end();
    store.flushes().push(end, Wait::Durable, wait);
    let journal = Arc::clone(store.journal());
    let append = move |index, payload: &Bytes| {
        let record = NewRecord {
            kind: RecordKind::Entry,
            flags: 0,
            group: GroupId(256),
            index,
            term: 1,
            payload: payload.clone(),
        };
        let wait = if index == 1 {
            Wait::Durable
        } else {
            Wait::Nobody
        };
        let appended = journal.append_all([record], wait, &mut Vec::new());
        appended.expect("appended");
    };
    append(1, &Bytes::new());
    stalls.recv_timeout(TIME).expect("the writer stands");
    let (done_tx, done_rx) = mpsc::channel();
    std::thread::spawn(move || {
        let payload = Bytes::from(vec![0; 1 << 20]);
        (2..400).for_each(|index| append(index, &payload));
        let _ = done_tx.send(());
    });
    let all = done_rx.recv_timeout(TIME);
    let journal = Arc::clone(store.journal());
    let (done_tx, done_rx) = mpsc::channel();
    std::thread::spawn(move || {
        let _ = journal.append(
            RecordKind::Relocated,
            0,
            GroupId(256),
            0,
            0,
            Bytes::new(),
            false,
        );
        let _ = done_tx.send(());
    });
    let message = done_rx.recv_timeout(Duration::from_millis(100));
    // Avoid writing the queued records.
    disk.fail(1, Fault::PowerCut);
    drop(go);
    all.expect("an entry waits for the writer");
    message.expect_err("a snapshot's message does not wait");
}
