//! Warns when a stream reaches its bound on stored offsets or publisher sequences.

use std::time::{Duration, Instant};

use leveret_host::Age;
use leveret_queue::{Effects, RefusedReference};
use parking_lot::Mutex;

use crate::BodyStore;
use crate::tenants::Tenants;

/// The shortest time between two warnings of one node.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The time of the last warning, and the references that were refused since.
#[derive(Debug, Default)]
pub(crate) struct ReferenceWarnings(Mutex<(Option<Instant>, u64)>);

impl BodyStore {
    /// Warns of the names that streams have refused to track. Call it before each admission.
    #[inline]
    pub fn report_refused_references(&self, effects: &mut Effects) {
        if let Some((first, count)) = effects.take_refused_references() {
            self.warn_of_refused(&first, count);
        }
    }

    #[cold]
    fn warn_of_refused(&self, first: &RefusedReference, count: u64) {
        let (warned_at, unreported) = &mut *self.reference_warnings.0.lock();
        *unreported += count;
        if warned_at.is_some_and(|at| at.age() < WARNING_INTERVAL) {
            return;
        }
        *warned_at = Some(leveret_host::now());
        let (vhost, stream) = Tenants::of(self).names(first.stream).unwrap_or_default();
        tracing::warn!(
            vhost = vhost.as_str(),
            stream = stream.as_str(),
            kind = first.kind,
            reference = ?first.name,
            count = std::mem::take(unreported),
            "a stream has too many stored offsets or publisher sequences, and has refused a new \
             name; its consumer cannot resume, or its publisher cannot publish. Make the clients \
             reuse their names"
        );
    }
}
