//! The number of messages in a set of queues, some of whose leaders may not answer.
//!
//! Such a queue counts with its last sampled length, and the reply gives that figure's age. A
//! total that drops to 0 would look like data loss.

use leveret_bytes::QueueId;
use leveret_stats::{Range, ReportsByQueue};
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::rates::{self, Messages};

/// The messages in a set of queues.
#[derive(Debug)]
pub(crate) struct Totals {
    /// The ready and the unacknowledged messages; `None` if they are unknown.
    depths: Option<(u64, u64)>,
    /// The number of queues that no leader reported.
    unavailable: usize,
    /// The age of the oldest figure that stands in for such a queue.
    age_ms: Option<u64>,
}

impl Totals {
    /// Adds up the queues with these ids, which the caller read before it fetched `reports`. Takes
    /// the locks of the topology and of the samples, so the caller must hold neither.
    pub(crate) fn of(call: &Call, ids: &[QueueId], reports: &ReportsByQueue) -> Totals {
        let (mut ready, mut unacked, mut missing) = (0, 0, Vec::new());
        for id in ids {
            match reports.get(id) {
                Some(report) => (ready, unacked) = (ready + report.ready, unacked + report.unacked),
                None => missing.push(*id),
            }
        }
        let (mut oldest_ms, mut is_known) = (None::<u64>, true);
        if !missing.is_empty() {
            let topology = call.topology();
            missing.retain(|id| topology.queue_by_id(*id).is_some());
            drop(topology);
            let samples = call.api.samples();
            for id in &missing {
                let Some((last, ms)) = samples.last_reported(*id) else {
                    is_known = false;
                    continue;
                };
                (ready, unacked) = (ready + last.ready, unacked + last.unacked);
                oldest_ms = Some(oldest_ms.map_or(ms, |oldest_ms| oldest_ms.min(ms)));
            }
            // Messages may have arrived since the sample, so an old 0 proves nothing.
            is_known &= missing.is_empty() || ready + unacked > 0;
        }
        // With a majority a queue lacks a report only while it is created or changes its leader.
        // Programs rely on the fields, so they stay during that moment.
        let is_shown = is_known || !call.api.node.is_in_minority();
        Totals {
            depths: is_shown.then_some((ready, unacked)),
            unavailable: missing.len(),
            age_ms: oldest_ms.map(|ms| call.api.node.now_ms().saturating_sub(ms)),
        }
    }

    /// Adds the message counts if they are known, and their age if they are not current.
    pub(crate) fn put(
        &self,
        out: &mut Map<String, Value>,
        series: &Messages,
        range: Option<Range>,
    ) {
        if self.unavailable > 0 {
            out.insert("queues_unavailable".to_owned(), json!(self.unavailable));
        }
        let Some(depths) = self.depths else { return };
        rates::put_depths(out, depths, Some(series), range);
        if let Some(age_ms) = self.age_ms {
            out.insert("messages_age_ms".to_owned(), json!(age_ms));
        }
    }
}
