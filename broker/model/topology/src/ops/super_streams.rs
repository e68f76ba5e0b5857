//! Creates a super stream's exchange and bindings in one step.

use crate::streams::DeclareSuperStream;
use crate::{Outcome, QueueType, Refusal, Topology};

impl Topology {
    /// Changes nothing if the exchange exists.
    pub(super) fn apply_declare_super_stream(
        &mut self,
        index: u64,
        declare: &DeclareSuperStream,
    ) -> Result<Outcome, Refusal> {
        if self.exchange(&declare.vhost, &declare.name).is_some() {
            return Ok(Outcome::default());
        }
        for (name, _) in &declare.partitions {
            let queue = self.expect_queue(&declare.vhost, name)?;
            if queue.kind != QueueType::Stream {
                return Err(Refusal::precondition(format!(
                    "{} is not a stream",
                    queue.resource()
                )));
            }
        }
        let mut outcome = self.apply_declare_exchange(index, &declare.exchange())?;
        for binding in declare.bindings() {
            // A direct exchange accepts every binding to a stream.
            let bound = self.apply_bind(index, &binding)?;
            outcome.bindings_created.extend(bound.bindings_created);
        }
        Ok(outcome)
    }
}
