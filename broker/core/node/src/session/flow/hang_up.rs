//! The input that a blocked connection leaves behind when it ends.
//!
//! A publisher without confirms takes its messages for sent once they are in the socket, and may
//! exit. Its input is then admitted at once, within the bounds of [`read_ahead`](super::read_ahead),
//! so that the connection holds no memory, descriptor or delivery for the rest of the alarm.
//! Publishes that are not admitted are counted and logged.

use std::sync::atomic::Ordering::Relaxed;

use super::FlowControl;
use super::read_ahead::{Bounds, Claim, ReadAhead};
use crate::session::ClientSession;
use crate::session::driver::{ClientProtocol, Notice, Skimmed};

impl FlowControl {
    /// Whether the connection only handles the input that a blocked client has left behind.
    #[inline]
    pub fn has_hung_up(&self) -> bool {
        self.has_hung_up
    }
}

/// Splits `input` before the first publish that is not complete within `bytes_max`. Returns the
/// length of the first part, and the number of publishes in the second.
fn split(protocol: &mut impl ClientProtocol, input: &[u8], bytes_max: usize) -> (usize, u64) {
    if input.len() <= bytes_max {
        return (input.len(), 0);
    }
    // The offset and the size of the last part that stands for publishes, up to `bytes_max`.
    let mut last = (0, 0);
    let mut further = 0;
    let mut at = 0;
    while let Some(rest @ [_, ..]) = input.get(at..)
        && let Some((size @ 1.., kind)) = protocol.skim(rest, at == 0)
    {
        match kind {
            Skimmed::Publishes(count) if at <= bytes_max => last = (at, u64::from(count)),
            Skimmed::Publishes(count) => further += u64::from(count),
            Skimmed::Settlement | Skimmed::Other => {}
        }
        at = at.saturating_add(size);
    }
    (last.0, last.1 + further)
}

/// See [`admit_rest`](crate::session::ProtocolConnection::admit_rest).
#[cold]
pub(in crate::session) fn admit(protocol: &mut impl ClientProtocol, input: &[u8]) -> usize {
    let client = protocol.parts().0;
    let read_ahead = client.flow.read_ahead.as_deref();
    let earlier = read_ahead.map_or(0, ReadAhead::admitted).min(input.len());
    let left = Bounds::of(client, Claim::HangUp).map_or(0, |bounds| bounds.left());
    let bytes_max = earlier.saturating_add(left.try_into().unwrap_or(usize::MAX));
    let (mut admitted, mut dropped) = split(protocol, input, bytes_max);
    let client = protocol.parts().0;
    let take = |bounds: Bounds<'_>| bounds.take(client, (admitted - earlier) as u64);
    if admitted > earlier && !Bounds::of(client, Claim::HangUp).is_some_and(take) {
        (admitted, dropped) = split(protocol, input, earlier);
    }
    let client = protocol.split().0;
    client.note_dropped_publishes(dropped);
    client.flow.has_hung_up = true;
    client.flow.read_ahead = Some(ReadAhead::admitting(admitted));
    client.flow.is_blocked = false;
    protocol.notify(Notice::Alarm);
    admitted
}

/// See [`drop_rest`](crate::session::ProtocolConnection::drop_rest).
#[cold]
pub(in crate::session) fn drop_all(protocol: &mut impl ClientProtocol, input: &[u8]) {
    let (_, dropped) = split(protocol, input, 0);
    protocol.parts().0.note_dropped_publishes(dropped);
}

impl ClientSession {
    /// Counts and logs publishes that were blocked, and that the connection ends without.
    #[cold]
    pub fn note_dropped_publishes(&self, publishes: u64) {
        if publishes == 0 {
            return;
        }
        let total = self.parts.dropped_publishes.fetch_add(publishes, Relaxed) + publishes;
        tracing::warn!(
            connection = self.log_name(),
            vhost = self.principal.vhost.as_str(),
            user = self.principal.user.as_str(),
            publishes,
            total,
            "dropped the unread publishes of a blocked connection that has ended; they were not \
             confirmed, and are lost unless the client sends them again. Publish with confirms, \
             and stay connected until they arrive"
        );
    }
}
