//! What the queues did with each message, from the events of `leveret_queue::history`.
//!
//! The ledger only keeps books: where each copy of a message was, and how long its queue was at each
//! removal. It reads no setting or counter of the broker. [`super::removals`] judges the reasons.

mod stored_sizes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use leveret_amqp_codec::PropertiesRef;
use leveret_queue::account::Reason;
use leveret_queue::history::{self, Event, Hold};
use leveret_queue::{Message, Seq};

use super::MessageId;
use crate::kernel::{self, Process};
use crate::workload::topology::{Stage, VHOST};
use crate::world::{NodeIndex, OUTSIDE};

thread_local! {
    static LEDGER: RefCell<Ledger> = RefCell::default();
}

/// An index into [`Ledger::copies`].
pub(super) type CopyId = usize;

/// One message in one queue. A resend or a repeated dead letter is another copy.
#[derive(Debug)]
pub(super) struct MessageCopy {
    pub(super) stage: Stage,
    /// `None` for a probe.
    pub(super) message: Option<MessageId>,
    /// An index into [`Ledger::lifetimes`].
    pub(super) lifetime: usize,
    pub(super) body_bytes: u64,
    /// The rest of its stored size.
    overhead_bytes: u64,
    pub(super) admitted_ms: u64,
    /// When its entry was first seen applied.
    pub(super) stored_ms: Option<u64>,
    /// The number of the newest machine that had it.
    machine: usize,
    /// When it was sent to a consumer.
    pub(super) deliveries: Vec<u64>,
    /// When it was requeued.
    pub(super) returns: Vec<u64>,
    /// When it was in the batch of a job.
    pub(super) reservations: Vec<Reservation>,
    /// When and why a rule first removed it.
    pub(super) discard: Option<(u64, Reason)>,
    /// Why the latest leader removed it. An earlier one may not have committed its own reason.
    pub(super) last_discard: Option<Reason>,
    pub(super) left_ms: Option<u64>,
    pub(super) is_acked: bool,
    /// The queue has refused it, and stores it only as a dead letter.
    pub(super) is_passed_on: bool,
}

/// A time for which one machine kept a copy from its consumers, because a job had it.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) from_ms: u64,
    /// The number of the machine.
    machine: usize,
    /// The indexes into [`Ledger::transitions`] of that time. It has no end if the machine never
    /// returned the copy.
    transitions: Range<usize>,
}

/// A queue from its declaration to its deletion.
#[derive(Debug)]
pub(super) struct Lifetime {
    pub(super) stage: Stage,
    pub(super) declared_ms: u64,
    pub(super) deleted_ms: Option<u64>,
    /// The times from one machine's last service to the next one's first, as in a move. A pause
    /// that has not ended lasts until `u64::MAX`.
    pub(super) pauses_ms: Vec<RangeInclusive<u64>>,
    /// A standalone node has started with the queue after its deletion.
    is_back: bool,
    /// Damage or a lone copy of a disk has made the stored size of its messages uncertain.
    has_uncertain_size: bool,
    /// A leader may reuse the numbers of entries that an earlier one did not commit.
    copies: BTreeMap<Seq, CopyId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Accepted, and not yet committed.
    Admitted,
    /// Ready, waiting for a retry or reserved by a job.
    Waiting,
    Unacked,
    DeadLetter,
}

/// The messages and body bytes in each [`State`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Length([(u64, u64); 4]);

impl Length {
    pub(super) fn of(&self, states: &[State]) -> (u64, u64) {
        let parts = states.iter().map(|state| self.0[*state as usize]);
        parts.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The message did not enter the queue.
    Refused,
    /// The message did not enter the queue, but became one of its dead letters.
    PassedOn,
    /// A rule removed the copy. It stays as a dead letter, if the queue has any.
    Discarded(CopyId),
    /// The queue gave the copy up.
    Left(CopyId),
}

#[derive(Debug)]
pub(super) struct Removal {
    pub(super) stage: Stage,
    pub(super) message: Option<MessageId>,
    pub(super) body_bytes: u64,
    pub(super) at_ms: u64,
    pub(super) node: NodeIndex,
    pub(super) reason: Reason,
    pub(super) step: Step,
    /// The copy's state and the queue's length, just before.
    pub(super) state: Option<State>,
    pub(super) length: Length,
    /// For a drop by a length limit, the overhead of the queue's messages just before.
    pub(super) overhead_bytes: u64,
    /// For the drop of a stuck letter, the number and body bytes of the overflowed letters just before.
    pub(super) overflowed: (u64, u64),
    /// An older copy that was never delivered still waits.
    pub(super) passes_older: bool,
    /// A rule has removed the copy before, for the same reason; or a deposed leader repeats a purge
    /// that its successor has answered.
    pub(super) is_repeat: bool,
    /// The queue has dropped the copy as a stuck letter.
    pub(super) is_stuck_drop: bool,
    /// The node may have run on a copy of its disk from when it was the only member.
    pub(super) is_on_lone_copy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Stored,
    Delivered,
    Reclaimed,
    Returned,
    Acked,
    Removed,
}

/// One leader's action on a copy. The checks of keys and rates replay these.
#[derive(Debug)]
pub(super) struct Transition {
    pub(super) at_ms: u64,
    /// The number of the leader's machine.
    pub(super) machine: usize,
    pub(super) seq: Seq,
    pub(super) copy: CopyId,
    pub(super) action: Action,
    pub(super) is_on_lone_copy: bool,
}

/// One leader's view of one queue.
#[derive(Default)]
struct Machine {
    /// Machines are numbered in the order in which they began.
    number: usize,
    live: BTreeMap<Seq, (CopyId, State)>,
    length: Length,
    /// The number from which the queue counts the overhead of its messages.
    overhead_from: Option<Seq>,
    /// Set from a takeover from another node until the machine serves or applies an entry.
    displaced: Option<Displaced>,
    /// The stuck letter that leaves next.
    stuck_drop: Option<Seq>,
}

/// The part of the ledger that a takeover has replaced. A node that returns from a partition can
/// begin an era in an old term, while the real leader continues.
struct Displaced {
    machine: usize,
    begun_ms: u64,
    /// The stored copies whose numbers the new machine has used again.
    numbers: Vec<(Seq, CopyId)>,
}

#[derive(Default)]
pub(crate) struct Ledger {
    pub(super) lifetimes: Vec<Lifetime>,
    pub(super) copies: Vec<MessageCopy>,
    pub(super) removals: Vec<Removal>,
    pub(super) transitions: Vec<Transition>,
    /// When each machine took over its queue.
    pub(super) takeovers: Vec<(Stage, u64)>,
    copies_by_message: BTreeMap<(MessageId, Stage), Vec<CopyId>>,
    removals_by_message: BTreeMap<(MessageId, Stage), Vec<usize>>,
    /// When each queue of the workload's virtual host was created, by name and id.
    declarations_ms: BTreeMap<String, BTreeMap<u64, u64>>,
    /// The lifetime of each of the broker's queue ids.
    ids: BTreeMap<u64, usize>,
    machines: BTreeMap<(NodeIndex, u64), Machine>,
    last_begun_ms: BTreeMap<Stage, u64>,
    repeated_deletions: Vec<(Stage, u64)>,
    deletions_after_return: Vec<(Stage, u64)>,
    /// The numbers that a node on a lone copy has used again: the cluster's copy, and its own.
    reused_alone: Vec<(Seq, CopyId, CopyId)>,
    /// The copies that a node found on its lone copy after they had left, and when they had left.
    restored_alone: Vec<(CopyId, u64)>,
    machines_begun: usize,
    newest_machines: BTreeMap<Stage, usize>,
    /// The nodes on which `check --repair` may have given up entries.
    repaired: BTreeSet<NodeIndex>,
    is_closed: bool,
}

/// Starts to record the events of all nodes.
pub(crate) fn install() {
    history::observe(|queue, event| {
        when_open(|ledger, node| ledger.record(kernel::now_ms(), node, queue.0, event));
    });
}

fn when_open(record: impl FnOnce(&mut Ledger, NodeIndex)) {
    let node = Process::current().machine;
    LEDGER.with_borrow_mut(|ledger| {
        if node != OUTSIDE && !ledger.is_closed {
            record(ledger, node);
        }
    });
}

/// Call when a node starts as a member. If it ran on a lone copy before, it has set that aside.
pub(crate) fn note_member_start(node: NodeIndex) {
    if super::raft::is_lone_copy(node) {
        LEDGER.with_borrow_mut(|ledger| ledger.set_lone_copy_aside(node));
    }
}

/// Call when `check --repair` has run on a node.
pub(crate) fn note_repair(node: NodeIndex) {
    LEDGER.with_borrow_mut(|ledger| ledger.repaired.insert(node));
}

/// Ends the recording, before a backup of the queues is restored on another broker.
pub(crate) fn close() {
    LEDGER.with_borrow_mut(|ledger| ledger.is_closed = true);
}

pub(crate) fn with<T>(read: impl FnOnce(&Ledger) -> T) -> T {
    LEDGER.with_borrow(read)
}

fn id_of(message: &Message) -> Option<MessageId> {
    let id = PropertiesRef::new(message.properties()).message_id()?;
    std::str::from_utf8(id).ok()?.parse().ok()
}

/// An event with the id of its message instead of the content.
fn describe(event: &Event<'_>) -> String {
    match event {
        Event::Admitted(seq, it) => format!("Admitted({seq}, {:?})", id_of(it)),
        Event::PassedOn(seq, it) => format!("PassedOn({seq}, {:?})", id_of(it)),
        Event::Refused(reason, it) => format!("Refused({reason:?}, {:?})", id_of(it)),
        _ => format!("{event:?}"),
    }
}

impl Machine {
    /// The number and body bytes of the dead letters that a length limit has removed.
    fn overflowed(&self, copies: &[MessageCopy]) -> (u64, u64) {
        let letters = self.live.values().map(|(copy, _)| &copies[*copy]);
        let overflowed = letters.filter(|copy| matches!(copy.last_discard, Some(Reason::MaxLen)));
        overflowed.fold((0, 0), |sum, copy| (sum.0 + 1, sum.1 + copy.body_bytes))
    }

    /// Moves a copy into `state`, or out of the queue.
    fn set(&mut self, seq: Seq, copy: CopyId, bytes: u64, state: Option<State>) {
        if let Some((_, before)) = self.live.remove(&seq) {
            let part = &mut self.length.0[before as usize];
            *part = (part.0 - 1, part.1.saturating_sub(bytes));
        }
        if let Some(state) = state {
            self.live.insert(seq, (copy, state));
            let part = &mut self.length.0[state as usize];
            *part = (part.0 + 1, part.1 + bytes);
        }
    }
}

impl Ledger {
    pub(super) fn copies_of(
        &self,
        message: MessageId,
        stage: Stage,
    ) -> impl Iterator<Item = &MessageCopy> {
        let ids = self.copies_by_message.get(&(message, stage));
        ids.into_iter().flatten().map(|&id| &self.copies[id])
    }

    pub(super) fn removals_of(
        &self,
        message: MessageId,
        stage: Stage,
    ) -> impl Iterator<Item = &Removal> {
        let ids = self.removals_by_message.get(&(message, stage));
        ids.into_iter().flatten().map(|&id| &self.removals[id])
    }

    fn lifetimes_of(&self, stage: Stage) -> impl Iterator<Item = &Lifetime> {
        self.lifetimes.iter().filter(move |it| it.stage == stage)
    }

    /// The body bytes of all copies that were ever stored. A snapshot keeps those that leave later.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let stored = self.copies.iter().filter(|it| it.stored_ms.is_some());
        stored.map(|it| it.body_bytes).sum()
    }

    /// Whether the queue was created again after its deletion at `deleted_ms`.
    pub(crate) fn is_declared_since(&self, stage: Stage, deleted_ms: u64) -> bool {
        let mut later =
            (self.lifetimes_of(stage)).skip_while(|it| it.deleted_ms != Some(deleted_ms));
        later.nth(1).is_some()
    }

    /// When the newest queue of this name was created in the workload's virtual host.
    pub(crate) fn last_declared_ms(&self, name: &str) -> Option<u64> {
        self.declarations_ms.get(name)?.values().copied().max()
    }

    /// The times at which the queue was deleted.
    pub(crate) fn deletions_ms(&self, stage: Stage) -> impl Iterator<Item = u64> {
        self.lifetimes_of(stage).filter_map(|it| it.deleted_ms)
    }

    /// The times at which a node reported a deletion that was already known.
    pub(super) fn repeated_deletions_ms(&self, stage: Stage) -> impl Iterator<Item = u64> {
        let deletions = self.repeated_deletions.iter();
        deletions.filter_map(move |it| (it.0 == stage).then_some(it.1))
    }

    /// The times at which the queue was deleted again after a crash had brought it back.
    pub(crate) fn deletions_after_return_ms(&self, stage: Stage) -> impl Iterator<Item = u64> {
        let deletions = self.deletions_after_return.iter();
        deletions.filter_map(move |it| (it.0 == stage).then_some(it.1))
    }

    /// Whether a later leader or process has begun without the copy, which no queue removed.
    pub(super) fn has_vanished(&self, copy: &MessageCopy) -> bool {
        copy.left_ms.is_none() && self.newest_machines.get(&copy.stage) > Some(&copy.machine)
    }

    /// Whether the copy is stored and has not left. A newer machine that began before the copy's
    /// admission does not count: it was that of a node which ran alone for a moment.
    pub(super) fn is_stored(&self, copy: &MessageCopy) -> bool {
        let is_replaced = self.last_begun_ms.get(&copy.stage) >= Some(&copy.admitted_ms);
        let is_gone = copy.left_ms.is_some() || (is_replaced && self.has_vanished(copy));
        copy.stored_ms.is_some() && !is_gone
    }

    /// A copy that `node` removed or brought back on its lone copy is stored only if the newest leader
    /// among the other nodes still has it. If none of them has led its queue, the removal is undone.
    /// The numbers that `node` reused name the cluster's copies.
    pub(super) fn set_lone_copy_aside(&mut self, node: NodeIndex) {
        for (seq, of_cluster, own) in self.reused_alone.drain(..).rev() {
            let numbers = &mut self.lifetimes[self.copies[own].lifetime].copies;
            if numbers.get(&seq) == Some(&own) {
                numbers.insert(seq, of_cluster);
            }
        }
        let mut changed = Vec::new();
        for (id, left_ms) in self.restored_alone.drain(..) {
            self.copies[id].left_ms.get_or_insert(left_ms);
            changed.push(id);
        }
        let had_left = BTreeSet::from_iter(changed.iter().copied());
        for removal in self.removals.iter().filter(|it| it.is_on_lone_copy) {
            if let Step::Left(id) = removal.step {
                changed.push(id);
            }
        }
        for id in changed {
            let copy = &mut self.copies[id];
            let others = self.machines.iter().filter(|((other, queue), _)| {
                *other != node && self.ids.get(queue) == Some(&copy.lifetime)
            });
            let newest = others.map(|it| it.1).max_by_key(|it| it.number);
            let has_it = newest.map(|it| it.live.values().any(|it| it.0 == id));
            if has_it.unwrap_or(!had_left.contains(&id)) {
                copy.left_ms = None;
            }
        }
    }

    pub(super) fn record(&mut self, at_ms: u64, node: NodeIndex, queue: u64, event: Event<'_>) {
        match event {
            Event::Hold(hold) => return self.record_hold(at_ms, node, queue, hold),
            Event::Overhead(count) => return self.check_overhead(node, queue, count),
            _ => {}
        }
        if let Event::Declared { vhost, name } = event {
            if vhost == VHOST {
                let ids = self.declarations_ms.entry(name.to_owned()).or_default();
                ids.entry(queue).or_insert(at_ms);
            }
            return self.declare(at_ms, queue, Stage::of(vhost, name));
        }
        let Some(&lifetime) = self.ids.get(&queue) else {
            return;
        };
        let mut change = Change {
            machine: self.machines.remove(&(node, queue)).unwrap_or_default(),
            stage: self.lifetimes[lifetime].stage,
            ledger: self,
            lifetime,
            at_ms,
            node,
        };
        tracing::debug!(target: "leveret_simulation", queue, "{:?}: {}", change.stage, describe(&event));
        change.apply(event);
        let machine = change.machine;
        self.machines.insert((node, queue), machine);
    }

    pub(super) fn record_hold(&mut self, at_ms: u64, node: NodeIndex, queue: u64, hold: Hold) {
        let (Some(&lifetime), Some(machine)) =
            (self.ids.get(&queue), self.machines.get(&(node, queue)))
        else {
            return;
        };
        let Lifetime {
            stage, pauses_ms, ..
        } = &mut self.lifetimes[lifetime];
        tracing::debug!(target: "leveret_simulation", queue, "{stage:?}: {hold:?}");
        let (Hold::Reserved(seq) | Hold::Unreserved(seq)) = hold else {
            // A deposed leader pauses nothing.
            if self.newest_machines.get(stage) == Some(&machine.number) {
                let open = pauses_ms.last_mut().filter(|last| *last.end() == u64::MAX);
                match (hold, open) {
                    (Hold::Paused, None) => pauses_ms.push(at_ms..=u64::MAX),
                    (Hold::Resumed, Some(open)) => *open = *open.start()..=at_ms,
                    _ => {}
                }
            }
            return self.end_takeover(node, queue, hold);
        };
        let Some(&(copy, _)) = machine.live.get(&seq) else {
            return;
        };
        let (reservations, now) = (&mut self.copies[copy].reservations, self.transitions.len());
        let open = reservations
            .iter_mut()
            .find(|known| known.machine == machine.number && known.transitions.end == usize::MAX);
        match (hold, open) {
            (Hold::Reserved(_), None) => reservations.push(Reservation {
                from_ms: at_ms,
                machine: machine.number,
                transitions: now..usize::MAX,
            }),
            (Hold::Unreserved(_), Some(open)) => open.transitions.end = now,
            _ => {}
        }
    }

    /// Undoes the takeover of a machine that stops without any proof that it has led.
    fn end_takeover(&mut self, node: NodeIndex, queue: u64, hold: Hold) {
        if let Some(machine) = self.machines.get_mut(&(node, queue))
            && let Some(displaced) = machine.displaced.take()
            && matches!(hold, Hold::Paused)
            && let lifetime = &mut self.lifetimes[self.ids[&queue]]
            && self.newest_machines.get(&lifetime.stage) == Some(&machine.number)
        {
            self.newest_machines
                .insert(lifetime.stage, displaced.machine);
            self.last_begun_ms
                .insert(lifetime.stage, displaced.begun_ms);
            lifetime.copies.extend(displaced.numbers);
        }
    }

    /// Whether the machine of a reservation of `copy` delivered or removed the message `later`
    /// while that reservation lasted.
    pub(super) fn has_passed(
        &self,
        later: MessageId,
        copy: &MessageCopy,
        reservation: &Reservation,
    ) -> bool {
        let Range { start, end } = reservation.transitions;
        let during = &self.transitions[start..end.min(self.transitions.len())];
        during.iter().any(|transition| {
            let other = &self.copies[transition.copy];
            matches!(transition.action, Action::Delivered | Action::Removed)
                && transition.machine == reservation.machine
                && (other.message, other.lifetime) == (Some(later), copy.lifetime)
        })
    }

    /// A standalone node uses an id again if it crashed before it had stored the declaration.
    fn declare(&mut self, declared_ms: u64, queue: u64, stage: Option<Stage>) {
        if self.ids.get(&queue).map(|&it| self.lifetimes[it].stage) == stage {
            return;
        }
        self.ids.remove(&queue);
        if let Some(stage) = stage {
            self.ids.insert(queue, self.lifetimes.len());
            self.lifetimes.push(Lifetime {
                stage,
                declared_ms,
                deleted_ms: None,
                pauses_ms: Vec::new(),
                is_back: false,
                has_uncertain_size: false,
                copies: BTreeMap::new(),
            });
        }
    }
}

/// Enters one event of a queue into the ledger.
struct Change<'a> {
    ledger: &'a mut Ledger,
    machine: Machine,
    stage: Stage,
    lifetime: usize,
    at_ms: u64,
    node: NodeIndex,
}

impl Change<'_> {
    fn apply(&mut self, event: Event<'_>) {
        let at_ms = self.at_ms;
        match event {
            Event::Declared { .. } | Event::Hold(_) | Event::Overhead(_) => {}
            Event::Deleted => {
                // A deposed leader may have reported a removal that it could not commit.
                for (id, _) in self.machine.live.values() {
                    let copy = &mut self.ledger.copies[*id];
                    if copy.machine == self.machine.number {
                        copy.left_ms = None;
                    }
                }
                let lifetime = &mut self.ledger.lifetimes[self.lifetime];
                if std::mem::take(&mut lifetime.is_back) {
                    self.ledger.deletions_after_return.push((self.stage, at_ms));
                }
                if *lifetime.deleted_ms.get_or_insert(at_ms) < at_ms {
                    self.ledger.repeated_deletions.push((self.stage, at_ms));
                }
            }
            Event::Began => {
                let lifetime = &mut self.ledger.lifetimes[self.lifetime];
                lifetime.is_back |=
                    lifetime.deleted_ms.is_some() && at_ms < crate::logs::first_member_ms();
                self.ledger.machines_begun += 1;
                let number = self.ledger.machines_begun;
                // A queue that only forwards its dead letters replaces no machine of its successor.
                let later = &self.ledger.lifetimes[self.lifetime + 1..];
                let has_ended = self.ledger.lifetimes[self.lifetime].deleted_ms.is_some();
                if has_ended && later.iter().any(|other| other.stage == self.stage) {
                    self.machine = Machine {
                        number,
                        ..Machine::default()
                    };
                    return;
                }
                let previous = self.ledger.newest_machines.insert(self.stage, number);
                let begun_ms = self.ledger.last_begun_ms.insert(self.stage, at_ms);
                let previous = previous.filter(|previous| *previous != self.machine.number);
                let displaced = previous.zip(begun_ms).map(|(machine, begun_ms)| Displaced {
                    machine,
                    begun_ms,
                    numbers: Vec::new(),
                });
                self.ledger.takeovers.push((self.stage, at_ms));
                self.machine = Machine {
                    number,
                    displaced,
                    ..Machine::default()
                };
            }
            Event::Restored(seqs) => seqs.for_each(|seq| self.store(seq)),
            Event::Enqueued(seqs) => {
                self.machine.displaced = None;
                seqs.for_each(|seq| self.store(seq));
            }
            Event::Admitted(seq, message) => self.admit(seq, message, false),
            Event::Refused(reason, message) => self.refuse(message, reason, Step::Refused),
            Event::PassedOn(seq, message) => {
                self.refuse(message, Reason::MaxLen, Step::PassedOn);
                self.admit(seq, message, true);
            }
            Event::Delivered(seq) => {
                self.note(seq, Action::Delivered);
                if let Some(copy) = self.set(seq, Some(State::Unacked)) {
                    copy.deliveries.push(at_ms);
                }
            }
            Event::Reclaimed(seq) => {
                self.note(seq, Action::Reclaimed);
                self.set(seq, Some(State::Unacked));
            }
            Event::Returned(seq) => {
                self.note(seq, Action::Returned);
                if let Some(copy) = self.set(seq, Some(State::Waiting)) {
                    copy.returns.push(at_ms);
                }
            }
            Event::Discarded(seq, reason) => {
                self.remove(seq, reason, Step::Discarded);
                if let Some(copy) = self.set(seq, Some(State::DeadLetter)) {
                    copy.discard.get_or_insert((at_ms, reason));
                    copy.last_discard = Some(reason);
                }
            }
            Event::GaveWay(seq) => self.machine.stuck_drop = Some(seq),
            Event::Left(seqs, reason) => {
                self.ledger.lifetimes[self.lifetime].has_uncertain_size |=
                    reason == Reason::Damaged;
                for seq in seqs {
                    self.remove(seq, reason, Step::Left);
                    if let Some(copy) = self.set(seq, None) {
                        copy.left_ms = Some(at_ms);
                        copy.is_acked |= reason == Reason::Acknowledged;
                    }
                }
            }
        }
    }

    fn note(&mut self, seq: Seq, action: Action) {
        if let Some(&(copy, _)) = self.machine.live.get(&seq) {
            self.ledger.transitions.push(Transition {
                at_ms: self.at_ms,
                machine: self.machine.number,
                seq,
                copy,
                action,
                is_on_lone_copy: super::raft::is_lone_copy(self.node),
            });
        }
    }

    fn set(&mut self, seq: Seq, state: Option<State>) -> Option<&mut MessageCopy> {
        let &(id, _) = self.machine.live.get(&seq)?;
        let copy = &mut self.ledger.copies[id];
        self.machine.set(seq, id, copy.body_bytes, state);
        Some(copy)
    }

    fn refuse(&mut self, message: &Message, reason: Reason, step: Step) {
        let removal = self.removal(id_of(message), message.body_len().into(), reason, step);
        self.add(removal);
    }

    fn admit(&mut self, seq: Seq, message: &Message, is_passed_on: bool) {
        let (id, body_bytes) = (self.ledger.copies.len(), message.body_len().into());
        let overhead_bytes = stored_sizes::overhead_of(message);
        let message = id_of(message);
        self.ledger.copies.push(MessageCopy {
            stage: self.stage,
            message,
            lifetime: self.lifetime,
            body_bytes,
            overhead_bytes,
            admitted_ms: self.at_ms,
            stored_ms: None,
            machine: self.machine.number,
            deliveries: Vec::new(),
            returns: Vec::new(),
            reservations: Vec::new(),
            discard: is_passed_on.then_some((self.at_ms, Reason::MaxLen)),
            last_discard: is_passed_on.then_some(Reason::MaxLen),
            is_passed_on,
            left_ms: None,
            is_acked: false,
        });
        if let Some(message) = message {
            let known = self.ledger.copies_by_message.entry((message, self.stage));
            known.or_default().push(id);
        }
        // A machine that lacks the queue gives no valid number.
        if seq == 0 || seq == Seq::MAX {
            return;
        }
        let Ledger {
            lifetimes,
            copies,
            reused_alone,
            ..
        } = &mut *self.ledger;
        let known = lifetimes[self.lifetime].copies.entry(seq).or_insert(id);
        if copies[*known].machine <= self.machine.number {
            reused_alone.extend(super::raft::is_lone_copy(self.node).then_some((seq, *known, id)));
            if let Some(displaced) = &mut self.machine.displaced
                && copies[*known].stored_ms.is_some()
            {
                displaced.numbers.push((seq, *known));
            }
            *known = id;
        }
        let state = if is_passed_on {
            State::DeadLetter
        } else {
            State::Admitted
        };
        self.machine.set(seq, id, body_bytes, Some(state));
    }

    fn store(&mut self, seq: Seq) {
        let own = self.machine.live.get(&seq).map(|it| it.0);
        let known = &self.ledger.lifetimes[self.lifetime].copies;
        let Some(id) = own.or(known.get(&seq).copied()) else {
            panic!("{:?} has number {seq}, which it never admitted", self.stage);
        };
        let copy = &mut self.ledger.copies[id];
        copy.stored_ms.get_or_insert(self.at_ms);
        copy.machine = copy.machine.max(self.machine.number);
        if copy.machine == self.machine.number {
            // An earlier leader or process may not have committed the removal.
            if let Some(left_ms) = copy.left_ms.take()
                && super::raft::is_lone_copy(self.node)
            {
                self.ledger.restored_alone.push((id, left_ms));
            }
        }
        let state = if copy.is_passed_on {
            State::DeadLetter
        } else {
            State::Waiting
        };
        self.machine.set(seq, id, copy.body_bytes, Some(state));
        self.note(seq, Action::Stored);
    }

    fn removal(&self, id: Option<MessageId>, bytes: u64, reason: Reason, step: Step) -> Removal {
        Removal {
            stage: self.stage,
            message: id,
            body_bytes: bytes,
            at_ms: self.at_ms,
            node: self.node,
            reason,
            step,
            state: None,
            length: self.machine.length,
            overhead_bytes: match reason {
                Reason::MaxLen => self.machine.overhead_bytes(&self.ledger.copies),
                _ => 0,
            },
            overflowed: (0, 0),
            passes_older: false,
            is_repeat: false,
            is_stuck_drop: false,
            is_on_lone_copy: super::raft::is_lone_copy(self.node),
        }
    }

    fn remove(&mut self, seq: Seq, reason: Reason, step: fn(CopyId) -> Step) {
        let Some(&(id, state)) = self.machine.live.get(&seq) else {
            panic!("{:?} removes number {seq}, which it lacks", self.stage);
        };
        let (copies, mut older) = (&self.ledger.copies, self.machine.live.range(..seq));
        let copy = &copies[id];
        let is_stuck_drop = self.machine.stuck_drop == Some(seq);
        let removal = Removal {
            state: Some(state),
            is_stuck_drop,
            overflowed: if is_stuck_drop {
                self.machine.overflowed(copies)
            } else {
                (0, 0)
            },
            passes_older: reason == Reason::MaxLen
                && older.any(|(_, it)| {
                    let older = &copies[it.0];
                    it.1 == State::Waiting && older.deliveries.is_empty() && older.discard.is_none()
                }),
            is_repeat: copy.discard.is_some_and(|(_, before)| before == reason)
                || reason == Reason::Purged
                    && self.ledger.newest_machines.get(&self.stage) > Some(&self.machine.number),
            ..self.removal(copy.message, copy.body_bytes, reason, step(id))
        };
        self.machine.stuck_drop = None;
        self.add(removal);
        match reason {
            Reason::Acknowledged => self.note(seq, Action::Acked),
            _ => self.note(seq, Action::Removed),
        }
    }

    fn add(&mut self, removal: Removal) {
        if let Some(message) = removal.message {
            let known = self.ledger.removals_by_message.entry((message, self.stage));
            known.or_default().push(self.ledger.removals.len());
        }
        self.ledger.removals.push(removal);
    }
}
