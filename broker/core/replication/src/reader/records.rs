//! Reads whole records for the replay of a stream, which needs no list of their messages.

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_queue::{Location, QueueId, Run};
use leveret_storage::RecordHeader;

use super::piece::{SHORT_RECORD_BYTES, Wanted};
use crate::BodyStore;

impl BodyStore {
    /// Returns the verified payloads that may have messages of `run`, from `position` on, and
    /// advances `position`. The read ends at a multiple of `step_bytes` from the run's start, so
    /// that callers that began at different messages continue with the same reads. It also ends
    /// before a record that is long, damaged or not in the page cache.
    #[doc(hidden)]
    pub fn cached_records(
        &self,
        (group, queue): (GroupId, QueueId),
        run: Run,
        position: &mut Location,
        step_bytes: u64,
    ) -> Vec<Bytes> {
        let wanted = Wanted::of(group, queue, run);
        let step_of = |at: Location| at.0.saturating_sub(run.location.0) / step_bytes;
        let (step, start) = (
            step_of(*position),
            leveret_storage::Location::from_u64(position.0),
        );
        let mut walk = self
            .reader
            .shared
            .journal
            .walk_segment(start)
            .exact()
            .cached_only();
        let is_read =
            |header: &RecordHeader| wanted.may_be_in(header) && header.len <= SHORT_RECORD_BYTES;
        let mut payloads = Vec::new();
        while run.covers(*position)
            && step_of(*position) == step
            && let Some(Ok(record)) = walk.next_reading(is_read)
            && run.covers(Location(record.location.to_u64()))
        {
            if is_read(&record.header) {
                payloads.push(record.payload);
            } else if wanted.may_be_in(&record.header) {
                break;
            }
            *position = Location(walk.position().to_u64());
        }
        payloads
    }
}
