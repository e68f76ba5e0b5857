//! Sends a dead letter to the consumers of direct replies that its routing keys name.

use leveret_queue::{EntryBuilder, NewMessage};

use crate::clients::reply_routes::{ADDRESSES_MAX, home_of, tokens};
use crate::{Queues, Taken};

/// Returns whether a local consumer has taken the message, or another node has been sent it.
pub(super) fn send(queues: &Queues, keys: &[&[u8]], message: &NewMessage<'_>) -> bool {
    let tokens = tokens(message.exchange, keys.iter().copied());
    if tokens.is_empty() {
        return false;
    }
    let Some(single) = EntryBuilder::single(message) else {
        return false;
    };
    let mut is_sent = false;
    for token in tokens.into_iter().take(ADDRESSES_MAX) {
        match queues.cluster().zip(home_of(token)) {
            Some((cluster, home)) if home != cluster.rpc.id() => {
                cluster.rpc.send_reply(home, token, &single);
                is_sent = true;
            }
            _ => is_sent |= queues.reply_routes.take_reply(token, single.clone()) == Taken::Yes,
        }
    }
    is_sent
}
