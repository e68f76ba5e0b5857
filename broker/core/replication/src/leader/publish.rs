//! A batch at the leader: admitting it into the next Raft entry, and reporting its commit.

use leveret_queue::entry::Part;
use leveret_queue::{Applied, EntryBuilder, PartOutcome};
use rustc_hash::FxHashMap;

use super::actions::Action;
use super::refusals::ByBatch;
use super::state::{LeaderState, ReceivedBatch};
use super::{BATCH_BYTES_MAX, LeaderEpoch, ReplicatedGroup};
use crate::protocol::{
    BatchContent, FromLeader, RefusedPublishes, SessionId, SettleMode, Settlement, TransactionStep,
};

/// The copies of one session's acks that may wait for their batches. Further ones are ignored.
const EARLY_ACKS_MAX: usize = 1024;

/// The part of a batch that is left when its unconditional settles are applied.
pub(super) struct Publishes {
    pub(super) session: SessionId,
    number: u64,
    builder: EntryBuilder,
    /// A step of a transaction, with the settles that belong to it.
    step: Option<(Box<TransactionStep>, Vec<Settlement>)>,
}

impl ReplicatedGroup {
    /// Applies a copy of acks, and remembers it so that the batch with the same acks skips them.
    pub(super) fn apply_early_acks(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        acks: &[Settlement],
        now_ms: u64,
    ) {
        if let Some(peer) = leading.peers.get_mut(&session)
            && peer.is_reattached
            && peer.early_acks.len() < EARLY_ACKS_MAX
        {
            peer.early_acks.push_back(acks.to_vec());
            for ack in acks {
                leading.settle(session, ack, now_ms, &self.store);
            }
            self.collect_effects(leading, now_ms);
        }
    }

    /// Runs a session's next batch on the queue machine and adds it to the next Raft entry. A
    /// duplicate is only reported as committed again.
    pub(super) fn admit_batch(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        batch: ReceivedBatch,
        now_ms: u64,
    ) {
        let ReceivedBatch {
            number,
            is_duplicate,
            settles,
            mode,
            content,
        } = batch;
        let Some(peer) = leading.peers.get_mut(&session) else {
            return;
        };
        if number != peer.received + 1 {
            // A reconnect lost an earlier batch. The session will reattach and resend.
            return;
        }
        peer.received = number;
        // Copies before the matching one came after their batches, and settled nothing.
        let acks = (mode == SettleMode::Unawaited).then_some(&settles);
        let copy = acks.and_then(|acks| peer.early_acks.iter().position(|copy| copy == acks));
        peer.early_acks.drain(..copy.map_or(0, |at| at + 1));
        if is_duplicate {
            let known = self.refusals.lock().of(session, number);
            // Unknown if the batch predates this replica's checkpoint or snapshot. Report each
            // publish as refused whose queue can refuse.
            let is_outcome_unknown = known.is_none();
            let ops = known.or_else(|| match &content {
                BatchContent::Publishes(entry) => Some(leading.may_refuse(entry)),
                _ => None,
            });
            let refused = match ops.filter(|ops| !ops.is_empty()) {
                Some(ops) => vec![RefusedPublishes {
                    batch: number,
                    ops,
                    is_outcome_unknown,
                }],
                None => Vec::new(),
            };
            let (first, last) = (number, number);
            let reply = FromLeader::Committed {
                first,
                last,
                refused,
            };
            self.send(leading, session, reply);
            return;
        }
        let mut step = None;
        let entry = match content {
            BatchContent::Empty => None,
            BatchContent::Annotations(added) => {
                let (queue, seq) = (added.queue, added.seq);
                let (machine, effects) = (&mut leading.machine, &mut leading.effects);
                machine.annotate(queue, seq, &added.encoded, now_ms, &*self.store, effects);
                None
            }
            BatchContent::Publishes(entry) => Some(entry),
            BatchContent::Step(content) => step.insert(content).entry().cloned(),
        };
        let mut builder = match entry {
            None => EntryBuilder::with_capacity(0),
            Some(entry) => match EntryBuilder::reopen_shared(entry) {
                Ok(builder) => builder,
                Err(error) => {
                    tracing::error!(
                        group = self.id.0,
                        peer = %self.host.node_name(session.node),
                        %error,
                        "dropped a malformed batch of publishes from a peer; its messages are \
                         neither stored nor confirmed. Check that all nodes run the same \
                         version, or report a bug"
                    );
                    return;
                }
            },
        };
        if let Some(ahead_ms) = self.host.ahead_ms(session) {
            builder.dated_by(ahead_ms);
        }
        let held_until_ms = acks.and_then(|acks| leading.hold_acks(acks, now_ms));
        if step.is_none() && copy.is_none() {
            for settle in &settles {
                leading.settle(session, settle, now_ms, &self.store);
            }
        }
        if builder.ops() > 0
            && let Some(peer) = leading.peers.get_mut(&session)
        {
            peer.published = number;
        }
        // Whether a limit refuses a message depends on consumers that may not have reattached yet.
        let waits = leading.machine.is_armed()
            && (leading.machine.may_overflow(&builder)
                || leading
                    .unadmitted
                    .iter()
                    .any(|waiting| waiting.session == session));
        let publishes = Publishes {
            session,
            number,
            builder,
            step: step.map(|step| (step, settles)),
        };
        if waits {
            leading.unadmitted.push(publishes);
            return self.collect_effects(leading, now_ms);
        }
        self.admit_publishes(leading, publishes, held_until_ms, now_ms);
    }

    /// Admits the publishes of a batch, and adds them to the next Raft entry. A batch without
    /// publishes may wait until `held_until_ms`.
    pub(super) fn admit_publishes(
        &self,
        leading: &mut LeaderState,
        publishes: Publishes,
        held_until_ms: Option<u64>,
        now_ms: u64,
    ) {
        let Publishes {
            session,
            number,
            mut builder,
            step,
        } = publishes;
        debug_assert!(
            !leading.is_frozen,
            "group {} admits batch {number} of {session:?} after its handover",
            self.id
        );
        debug_assert!(
            leading
                .unadmitted
                .iter()
                .all(|waiting| waiting.session != session),
            "group {} admits batch {number} of {session:?} before an earlier one",
            self.id
        );
        let mut records = Vec::new();
        if let Some((step, settles)) = step {
            let step = (*step, &settles[..]);
            records = self.run_step(leading, (session, number), step, &mut builder, now_ms);
            leading.propose_now();
        }
        leading
            .throttle
            .published(session.node, &builder, &leading.machine, now_ms);
        // The entry records which publishes were refused. Applying it notifies the session.
        let effects = &mut leading.effects;
        self.store.report_refused_references(effects);
        leading
            .machine
            .admit(&mut builder, now_ms, &*self.store, effects);
        self.collect_effects(leading, now_ms);
        match (builder.ops(), held_until_ms) {
            (0, Some(until_ms)) if leading.due_ms > 0 => leading.due_ms = until_ms,
            (0, _) => leading.propose_soon(now_ms),
            _ => leading.propose_now(),
        }
        leading.note_flow(session, &builder);
        leading.batch.admitted(session, number, builder);
        leading.batch.records(session, number, records);
        if leading.batch.len() >= BATCH_BYTES_MAX && leading.fence.is_none() {
            let action = leading.take_batch(&self.gauge);
            self.actions.lock().push_back(action);
        }
    }

    /// Tells each session which of its batches an entry committed, and which publishes were
    /// refused.
    pub(super) fn report_committed(
        &self,
        epoch: LeaderEpoch,
        applied: &Applied,
        mut refused: FxHashMap<SessionId, ByBatch>,
    ) {
        // An entry has few sessions, each with consecutive batches. Duplicates are left out: they
        // have been reported, or will be when the session resends them.
        let mut ranges: FxHashMap<SessionId, (u64, u64)> = FxHashMap::default();
        for (part, outcome) in &applied.parts {
            if let Part::Entry {
                session, number, ..
            } = part
                && *number > 0
                && *outcome == PartOutcome::Applied
            {
                ranges.entry(*session).or_insert((*number, *number)).1 = *number;
            }
        }
        let reports = ranges.into_iter().map(|(session, (first, last))| {
            let refused = refused.remove(&session).unwrap_or_default();
            let reply = FromLeader::Committed {
                first,
                last,
                refused,
            };
            Action::Send(epoch, session, reply)
        });
        self.actions.lock().extend(reports);
    }
}
