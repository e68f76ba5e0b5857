//! Compares the encoding of every session message with that of release 0.4.0.
//!
//! A program that included `message/mod.rs` and `credit.rs` of commit f5272a5a wrote
//! `released_bytes.txt`. It built each sample with that release's types, constants and
//! constructors, and printed the output of `encode` or `pack`. That release sends no `late`,
//! `responded` or `lease_probe`; their lines hold the messages that it takes them for.

use std::num::NonZeroU64;

use bytes::Bytes;
use leveret_body_store::sharing::ReceivedBodies;
use leveret_bytes::GroupId;
use leveret_bytes::NodeId;
use leveret_bytes::QueueId;
use leveret_cluster::version::NEWEST;
use leveret_queue::{DeadReason, Message, Settle, SettleCause, SettledRange, Standing, Start};

use super::packed::{Packer, Packing, Unpacker};
use super::*;

/// Lists `name: pattern => sample`. The patterns must be exhaustive, so every variant has a sample,
/// unless it is among the `later` ones, which release 0.4.0 lacks.
macro_rules! samples {
    (later $later:pat, $($name:ident: $pattern:pat $(if $guard:expr)? => $sample:expr,)*) => {
        Vec::from([$($sample),*].map(|sample| {
            let name = match &sample {
                $($pattern $(if $guard)? => stringify!($name),)*
                $later => unreachable!("no sample is a later message"),
            };
            (name, sample)
        }))
    };
}

const RELEASED: &str = include_str!("released_bytes.txt");

pub(crate) fn released_bytes(name: &str) -> Bytes {
    let mut lines = RELEASED.lines();
    let hex = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let hex = hex.expect(name);
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn message(body: &[u8]) -> Message {
    let new = leveret_queue::NewMessage {
        exchange: b"x",
        routing_key: b"key",
        properties: &[0, 0],
        body: &[body],
        persistent: true,
        expiration_ms: Some(5),
        priority: 3,
        time_ms: 77,
    };
    leveret_queue::EntryBuilder::single(&new).expect("a message")
}

pub(crate) fn item() -> Item {
    Item {
        number: 4,
        seq: 5,
        redelivered: true,
        delivery_count: Some(2),
        message: message(b"body"),
    }
}

fn attach() -> Attach {
    Attach {
        key: 7,
        queue: QueueId(9),
        no_ack: true,
        exclusive: false,
        passive: true,
        cancelled: true,
        priority: -3,
        prefetch: 100,
        shared: true,
        before: Some(Standing {
            arrival: 5,
            active: true,
        }),
        credit: InitialCredit::Bytes(65536),
        is_mover: false,
        start: Some(Start::Since(99)),
        membership: None,
    }
}

fn pooled_mover(is_stalled: bool) -> Attach {
    Attach {
        key: version_10::key_generation(7, true).into(),
        is_mover: true,
        credit: InitialCredit::Pooled {
            pool: 6,
            is_stalled,
        },
        ..attach()
    }
}

fn every_cause() -> Vec<Settlement> {
    let settle = |(how, cause)| Settlement {
        queue: QueueId(9),
        consumer: Some(7),
        how,
        ranges: [SettledRange {
            number: 1,
            first: 10,
            count: 2,
            cause,
        }]
        .into(),
    };
    let causes = [
        (Settle::Ack, SettleCause::Plain),
        (Settle::Ack, SettleCause::Moved),
        (Settle::Drop, SettleCause::Failed),
        (Settle::Drop, SettleCause::Plain),
        (Settle::Requeue, SettleCause::Plain),
        (Settle::Requeue, SettleCause::Failed),
    ];
    causes.map(settle).into()
}

pub(crate) fn to_leader_samples() -> Vec<(&'static str, ToLeader)> {
    use ConsumerEvent::*;
    use InitialCredit::Pooled;
    use SettleMode::*;
    use ToLeader::*;
    let (request, key, queue) = (2, 7, 9);
    let claim = Claim {
        attach: attach(),
        held: vec![1, 5, 2],
    };
    let annotations = Annotations {
        queue: QueueId(queue),
        seq: 5,
        encoded: Bytes::from_static(b"added"),
    };
    let acks = || every_cause()[..1].to_vec();
    let publishes = || BatchContent::Publishes(Bytes::from_static(b"entry"));
    let report = |event| Report {
        queue: QueueId(queue),
        key,
        event,
    };
    let batch = |settles, mode, content| Batch {
        number: 8,
        settles,
        mode,
        content,
    };
    samples! {
        later StreamQuery { .. } | Deactivated { .. } | Replayed { .. } | Outcome { .. }
            | Batch { content: BatchContent::Step(_), .. }
            | Report { event: Lost { .. } | LostSettled { .. }, .. },
        reattach: Reattach { .. } => Reattach { next: 3, last: 5, asked: 2, claims: vec![claim] },
        unawaited: Batch { mode: Unawaited, .. } => batch(acks(), Unawaited, BatchContent::Empty),
        settles: Batch { mode: Prompt, content: BatchContent::Empty, .. }
            => batch(every_cause(), Prompt, BatchContent::Empty),
        publishes: Batch { mode: Prompt, content: BatchContent::Publishes(_), .. }
            => batch(Vec::new(), Prompt, publishes()),
        annotations: Batch { mode: Prompt, content: BatchContent::Annotations(_), .. }
            => batch(Vec::new(), Prompt, BatchContent::Annotations(Box::new(annotations))),
        early_acks: EarlyAcks { .. } => EarlyAcks { acks: acks() },
        attach: Attach { attach, .. } if matches!(attach.credit, InitialCredit::Bytes(_))
            => Attach { request, attach: attach().into() },
        pooled: Attach { attach, .. } if matches!(attach.credit, Pooled { is_stalled: false, .. })
            => Attach { request, attach: pooled_mover(false).into() },
        stalled: Attach { .. }
            => Attach { request, attach: pooled_mover(true).into() },
        cancel: Cancel { .. } => Cancel { request, key },
        stop_deliveries: StopDeliveries { .. } => StopDeliveries { key },
        unsent: Report { event: Unsent { .. }, .. } => report(Unsent { first: 4 }),
        detached: Report { event: Detached, .. } => report(Detached),
        late: Report { event: Late { .. }, .. } => report(Late { timeout_ms: 500 }),
        responded: Report { event: Responded, .. } => report(Responded),
        release: Release { .. } => Release { key },
        credit: Credit { .. } => Credit { key, bytes: 100 },
        grant: Grant { .. } => Grant { key, slots: 3 },
        window_full: WindowFull { .. } => WindowFull { key },
        share_window: ShareWindow { .. } => ShareWindow { key },
        get: Get { holder: None, .. } => Get { request, queue: QueueId(queue), holder: None },
        get_held: Get { holder: Some(_), .. } => Get { request, queue: QueueId(queue), holder: Some(key) },
        backlog: Backlog { .. } => Backlog { request, queue: QueueId(queue), key },
        get_or_backlog: GetOrBacklog { .. } => GetOrBacklog { request, queue: QueueId(queue), key },
        lease_probe: LeaseProbe { .. } => LeaseProbe { request },
        purge: Purge { .. } => Purge { request, queue: QueueId(queue) },
        count: Counts { .. } => Counts { request, queue: QueueId(queue), touch: true },
        delete: Delete { .. } => Delete { request, queue: QueueId(queue), if_empty: true, if_unused: false },
        dead_lettered: DeadLettered { .. }
            => DeadLettered { queue: QueueId(queue), seq: 3, reason: DeadReason::MaxLen },
        settle_stream: SettleStream { .. } => SettleStream { settle: acks().remove(0) },
    }
}

pub(crate) fn from_leader_samples() -> Vec<(&'static str, FromLeader)> {
    use FromLeader::*;
    let (request, key) = (2, 7);
    let refused = |batch, is_outcome_unknown| RefusedPublishes {
        batch,
        ops: vec![0, 2],
        is_outcome_unknown,
    };
    let refused = vec![refused(3, false), refused(4, true)];
    samples! {
        later StreamAnswer { .. } | Membership { .. } | Outcome { .. },
        committed: Committed { .. } => Committed { first: 3, last: 4, refused },
        renumbered: Renumbered { .. }
            => Renumbered { key, numbers: vec![None, NonZeroU64::new(1)] },
        attached: Attached { is_accepted: true, .. }
            => Attached { request, is_accepted: true, stream_start: Some(8) },
        conflict: Attached { is_accepted: false, .. }
            => Attached { request, is_accepted: false, stream_start: None },
        standing: Standing { .. } => Standing { key, standing: attach().before },
        slots_wanted: SlotsWanted { .. } => SlotsWanted { key },
        slots_unused: SlotsUnused { .. } => SlotsUnused { key, slots: 3 },
        deliver: Deliver { .. } => Deliver { items: vec![(key, item())] },
        cancelled: Cancelled { .. } => Cancelled { key },
        ended: Ended { .. } => Ended { request },
        deliveries_stopped: DeliveriesStopped => DeliveriesStopped,
        got: Got { .. } => Got { request, item: item(), remaining: 17 },
        empty: Empty { .. } => Empty { request },
        removed: Removed { .. } => Removed { request, messages: 5 },
        counts: Counts { .. } => Counts { request, ready: 6, consumers: 3 },
        not_leading: NotLeading => NotLeading,
    }
}

#[test]
fn messages_to_the_leader_have_the_released_bytes() {
    for (name, msg) in to_leader_samples() {
        let mut out = Vec::new();
        let tail = msg.encode(&mut out, 10);
        out.extend(tail.unwrap_or_default());
        assert_eq!(out, released_bytes(name), "{name}");
        let decoded = match msg {
            ToLeader::Get {
                request,
                queue,
                holder: Some(key),
            }
            | ToLeader::Backlog {
                request,
                queue,
                key,
            } => ToLeader::GetOrBacklog {
                request,
                queue,
                key,
            },
            other => other,
        };
        assert_eq!(ToLeader::decode(&released_bytes(name)), Ok(decoded));
    }
}

#[test]
fn messages_from_the_leader_have_the_released_bytes() {
    for (name, msg) in from_leader_samples() {
        let mut out = Vec::new();
        msg.encode(&mut out, 10);
        assert_eq!(out, released_bytes(name), "{name}");
        assert_eq!(FromLeader::decode(&released_bytes(name)), Ok(msg));
    }
}

#[test]
fn packed_messages_have_the_released_bytes() {
    let packing = Packing {
        queue: QueueId(9),
        is_stream: false,
        has_replica: false,
    };
    let samples = std::collections::BTreeMap::from_iter(from_leader_samples());
    for name in ["deliver", "got"] {
        let (msg, bytes) = (&samples[name], released_bytes(&format!("packed_{name}")));
        let packed = msg.pack(&mut Packer::default(), packing);
        assert_eq!(packed.parts.concat(), bytes);
        let unpacked = Unpacker::default().unpack(&bytes, &ReceivedBodies::default());
        assert_eq!(
            FromLeader::from_unpacked(unpacked.unwrap().0).as_ref(),
            Some(msg)
        );
    }
}

#[test]
fn reports_of_lost_deliveries_decode_as_they_were_encoded() {
    let (key, queue, count) = (7, 9, 3);
    for event in [
        ConsumerEvent::Lost { count },
        ConsumerEvent::LostSettled { count },
    ] {
        for version in [10, NEWEST] {
            let (msg, mut out) = (
                ToLeader::Report {
                    queue: QueueId(queue),
                    key,
                    event,
                },
                Vec::new(),
            );
            assert!(msg.encode(&mut out, version).is_none());
            assert_eq!(ToLeader::decode(&Bytes::from(out)), Ok(msg));
        }
    }
}

#[test]
fn each_message_has_a_form_of_its_own_after_version_10() {
    for (name, msg) in to_leader_samples() {
        let mut out = Vec::new();
        let tail = msg.encode(&mut out, NEWEST);
        out.extend(tail.unwrap_or_default());
        let is_disguised = msg.disguise().is_some_and(|disguised| disguised != msg);
        assert_eq!(out != released_bytes(name), is_disguised, "{name}");
        assert_eq!(ToLeader::decode(&out.into()), Ok(msg));
    }
    for (name, msg) in from_leader_samples() {
        let mut out = Vec::new();
        msg.encode(&mut out, NEWEST);
        assert_eq!(
            out != released_bytes(name),
            msg.disguise().is_some(),
            "{name}"
        );
        assert_eq!(FromLeader::decode(&out.into()), Ok(msg));
    }
}

#[test]
fn stream_messages_decode_as_they_were_encoded() {
    use leveret_queue::{GroupRole, Membership, StreamAnswer, StreamQuery};
    let (request, key, queue) = (2, 7, 9);
    let query = StreamQuery::StoreOffset("reader".into(), 5);
    for msg in [
        ToLeader::StreamQuery {
            request,
            queue: QueueId(queue),
            query,
        },
        ToLeader::StreamQuery {
            request,
            queue: QueueId(queue),
            query: StreamQuery::CountFrom(vec![0, u64::MAX]),
        },
        ToLeader::Deactivated { key },
        ToLeader::Replayed { key, seqs: 3..9 },
    ] {
        let mut out = Vec::new();
        assert!(msg.encode(&mut out, NEWEST).is_none());
        assert_eq!(ToLeader::decode(&Bytes::from(out)), Ok(msg));
    }
    let answer = StreamAnswer::Number(Some(0));
    let membership = Membership {
        group: [1, 2],
        partition: Some(0),
        arrival: 3,
        role: GroupRole::Deactivating,
    };
    for msg in [
        FromLeader::StreamAnswer { request, answer },
        FromLeader::StreamAnswer {
            request,
            answer: StreamAnswer::Counts(vec![3, 0]),
        },
        FromLeader::Membership { key, membership },
    ] {
        let mut out = Vec::new();
        msg.encode(&mut out, NEWEST);
        assert_eq!(FromLeader::decode(&Bytes::from(out)), Ok(msg));
    }
}

#[test]
fn transaction_messages_decode_as_they_were_encoded() {
    use leveret_queue::transaction::{Failure, OutboxItem, TransactionId};
    let session = SessionId {
        node: NodeId(1),
        boot: 2,
    };
    let id = TransactionId { session, number: 3 };
    let entry = Bytes::from_static(b"entry");
    let item = OutboxItem {
        entry: Bytes::from_static(b"others"),
        holds: vec![QueueId(9)],
        groups: vec![GroupId(257), GroupId(512)],
    };
    let actions = [
        StepAction::Prepare {
            home: GroupId(256),
            entry: entry.clone(),
        },
        StepAction::Commit {
            entry,
            outgoing: Some(item),
            is_delayed: true,
            planned_at: None,
        },
        StepAction::Commit {
            entry: Bytes::new(),
            outgoing: None,
            is_delayed: false,
            planned_at: None,
        },
        StepAction::Decide {
            queue: QueueId(9),
            is_committed: true,
        },
        StepAction::Fence,
        StepAction::Pause {
            unavailable: vec![GroupId(288)],
        },
        StepAction::Resume,
        StepAction::Commit {
            entry: Bytes::new(),
            outgoing: None,
            is_delayed: false,
            planned_at: Some(7),
        },
        StepAction::PauseQueue { queue: QueueId(9) },
    ];
    let batches = actions.map(|action| ToLeader::Batch {
        number: 5,
        settles: every_cause(),
        mode: SettleMode::Prompt,
        content: BatchContent::Step(Box::new(TransactionStep {
            id,
            oldest_open: 4,
            action,
        })),
    });
    let request = 2;
    let batch = 5;
    for msg in batches
        .into_iter()
        .chain([ToLeader::Outcome { request, batch, id }])
    {
        let mut out = Vec::new();
        let tail = msg
            .encode(&mut out, NEWEST)
            .map_or(Vec::new(), |tail| tail.to_vec());
        assert_eq!(ToLeader::decode(&[out, tail].concat().into()), Ok(msg));
    }
    for outcome in [Ok(()), Err(Failure::Refused), Err(Failure::Unknown)] {
        let msg = FromLeader::Outcome { request, outcome };
        let mut out = Vec::new();
        msg.encode(&mut out, NEWEST);
        assert_eq!(FromLeader::decode(&Bytes::from(out)), Ok(msg));
    }
}

/// Each message is moved through several queues.
#[test]
fn working_messages_stay_small() {
    assert!(size_of::<ToLeader>() <= 88);
    assert!(size_of::<FromLeader>() <= 64);
    assert_eq!(size_of::<SettledRange>(), size_of::<(u64, u64, u32)>());
}
