//! Converts between the released and the working messages. A released message that is converted
//! in both directions stays the same.

use std::num::NonZeroU64;

use bytes::Bytes;
use leveret_queue::internal::SettledRange;

use super::message as released;
use crate::protocol::overloads::{
    EARLY_ACKS, NO_QUEUE, NO_REQUEST, decode_batch, decode_stream_settle, is_mover,
};
use crate::protocol::{
    Attach, Claim, FromLeader, InitialCredit, RefusedPublishes, Settlement, ToLeader,
};

/// Implements `From` in both directions between the released and the working enum `$name`. A pair
/// in `both` has the released variant on its left, and each side serves as pattern and as value.
macro_rules! convert {
    (
        $name:ident
        both { $($old:ident $old_fields:tt = $new:ident $new_fields:tt,)* }
        to_working { $($from_old:ident $old_pattern:tt => $working:expr,)* }
        to_released { $($from_new:ident $new_pattern:tt => $released:expr,)* }
    ) => {
        #[doc(hidden)]
        impl From<released::$name> for $name {
            fn from(msg: released::$name) -> Self {
                match msg {
                    $(released::$name::$old $old_fields => Self::$new $new_fields,)*
                    $(released::$name::$from_old $old_pattern => $working,)*
                }
            }
        }

        #[doc(hidden)]
        impl From<$name> for released::$name {
            fn from(msg: $name) -> Self {
                match msg {
                    $($name::$new $new_fields => Self::$old $old_fields,)*
                    $($name::$from_new $new_pattern => $released,)*
                }
            }
        }
    };
}

convert! {
    ToLeader
    both {
        Cancel { request: NO_REQUEST, key } = StopDeliveries { key },
        Cancel { request, key } = Cancel { request, key },
        Release { key } = Release { key },
        Credit { key, bytes } = Credit { key, bytes },
        Grant { key, places: 0 } = WindowFull { key },
        Grant { key, places: slots } = Grant { key, slots },
        Share { key } = ShareWindow { key },
        Get { request, queue, holder: Some(key) } = GetOrBacklog { request, queue, key },
        // A get never becomes a probe here, because a program may have a queue with any id.
        Get { request, queue, holder } = Get { request, queue, holder },
        Purge { request, queue } = Purge { request, queue },
        Counts { request, queue, touch } = Counts { request, queue, touch },
        Delete { request, queue, if_empty, if_unused }
            = Delete { request, queue, if_empty, if_unused },
        DeadLettered { queue, seq, reason } = DeadLettered { queue, seq, reason },
    }
    to_working {
        Claim { next, last, asked, claims } => {
            Self::Reattach { next, last, asked, claims: map(claims, working_claim) }
        },
        Batch { number, settles, entry } => {
            decode_batch(number, map(settles, working_settle), entry)
        },
        Attach { request, attach } => Self::Attach { request, attach: working_attach(attach).into() },
        Read { settle } => decode_stream_settle(working_settle(settle)),
    }
    to_released {
        Reattach { next, last, asked, claims } => {
            Self::Claim { next, last, asked, claims: map(claims, released_claim) }
        },
        Batch { number, settles, mode, content } => {
            let settles = map(settles.into_iter().chain(mode.marker()), released_settle);
            Self::Batch { number, settles, entry: content.encode() }
        },
        EarlyAcks { acks } => {
            let settles = map(acks, released_settle);
            Self::Batch { number: EARLY_ACKS, settles, entry: Bytes::new() }
        },
        Attach { request, attach } => Self::Attach { request, attach: released_attach(*attach) },
        Backlog { request, queue, key } => Self::Get { request, queue, holder: Some(key) },
        LeaseProbe { request } => Self::Get { request, queue: NO_QUEUE, holder: None },
        SettleStream { settle } => Self::Read { settle: released_settle(settle) },
        // No released call sends these three, so they become messages without an effect.
        StreamQuery { request, .. } => Self::Get { request, queue: NO_QUEUE, holder: None },
        Replayed { key, .. } => Self::Credit { key, bytes: 0 },
        Deactivated { key } => Self::Credit { key, bytes: 0 },
        Report { queue, key, event } => {
            Self::Read { settle: released_settle(event.encode(queue, key)) }
        },
    }
}

convert! {
    FromLeader
    both {
        Attached { request, done: is_accepted, next: stream_start }
            = Attached { request, is_accepted, stream_start },
        Stands { key, standing } = Standing { key, standing },
        Wanted { key } = SlotsWanted { key },
        Unused { key, places: slots } = SlotsUnused { key, slots },
        Deliver { items } = Deliver { items },
        Cancelled { key } = Cancelled { key },
        Ended { request: NO_REQUEST } = DeliveriesStopped {},
        Ended { request } = Ended { request },
        Got { request, got: Some((item, remaining)) } = Got { request, item, remaining },
        Got { request, got: None } = Empty { request },
        Purged { request, messages } = Removed { request, messages },
        Counts { request, ready, consumers } = Counts { request, ready, consumers },
        NotLeading {} = NotLeading {},
    }
    to_working {
        Committed { first, last, refused } => {
            Self::Committed { first, last, refused: map(refused, RefusedPublishes::decode) }
        },
        Claimed { key, numbers } => {
            Self::Renumbered { key, numbers: map(numbers, NonZeroU64::new) }
        },
    }
    to_released {
        Committed { first, last, refused } => {
            let refused = map(refused, |refused| (refused.batch, refused.encode_ops().collect()));
            Self::Committed { first, last, refused }
        },
        // No released message has these replies.
        StreamAnswer { request, .. } => Self::Ended { request },
        Membership { key, .. } => Self::Stands { key, standing: None },
        Renumbered { key, numbers } => {
            Self::Claimed { key, numbers: map(numbers, |number| number.map_or(0, NonZeroU64::get)) }
        },
    }
}

fn map<A, B>(values: impl IntoIterator<Item = A>, convert: impl FnMut(A) -> B) -> Vec<B> {
    values.into_iter().map(convert).collect()
}

fn working_settle(settle: released::SettleSeqs) -> Settlement {
    Settlement {
        queue: settle.queue,
        consumer: settle.consumer,
        how: settle.how,
        ranges: map(settle.items, |item| SettledRange::decode(item, settle.how)),
    }
}

fn released_settle(settle: Settlement) -> released::SettleSeqs {
    released::SettleSeqs {
        queue: settle.queue,
        consumer: settle.consumer,
        how: settle.how,
        items: map(settle.ranges, |range| range.encode(settle.how)),
    }
}

fn working_claim(released::Claim { attach, held }: released::Claim) -> Claim {
    let attach = working_attach(attach);
    Claim { attach, held }
}

fn released_claim(Claim { attach, held }: Claim) -> released::Claim {
    let attach = released_attach(attach);
    released::Claim { attach, held }
}

fn working_attach(attach: released::Attach) -> Attach {
    Attach {
        key: attach.key,
        queue: attach.queue,
        no_ack: attach.no_ack,
        exclusive: attach.exclusive,
        passive: attach.passive,
        cancelled: attach.cancelled,
        priority: attach.priority,
        prefetch: attach.prefetch,
        shared: attach.shared,
        before: attach.before,
        start: attach.start,
        credit: InitialCredit::decode(attach.credit),
        is_mover: is_mover(attach.key),
        membership: None,
    }
}

fn released_attach(attach: Attach) -> released::Attach {
    released::Attach {
        key: attach.key,
        queue: attach.queue,
        no_ack: attach.no_ack,
        exclusive: attach.exclusive,
        passive: attach.passive,
        cancelled: attach.cancelled,
        priority: attach.priority,
        prefetch: attach.prefetch,
        shared: attach.shared,
        before: attach.before,
        start: attach.start,
        credit: attach.credit.encode(),
    }
}
