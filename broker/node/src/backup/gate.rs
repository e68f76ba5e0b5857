//! Defers a standalone node's dead-lettering while a backup captures its queues one by one.
//!
//! A dead letter could otherwise move from a queue that is not captured yet to one that is, and be
//! missing from both. A deferred dead letter stays live in its source queue.

use leveret_queue::DeadLetter;
use parking_lot::{Mutex, RwLock};

use crate::{FollowUp, Node};

/// Holds the deferred dead letters, or `None` while dead-lettering runs. A thread holds the read
/// lock while it moves a dead letter.
#[derive(Default)]
struct Gate(RwLock<Option<Mutex<Vec<DeadLetter>>>>);

impl Node {
    /// Moves a local queue's dead letter, unless a capture defers it.
    pub(crate) fn dead_letter_or_defer(&self, dead: DeadLetter, now_ms: u64) -> FollowUp {
        match &*self.extension::<Gate>().0.read() {
            Some(deferred) => {
                deferred.lock().push(dead);
                FollowUp::default()
            }
            None => self.dead_letter(dead, now_ms),
        }
    }

    /// Runs `capture` while no dead letter moves. Calls must not overlap.
    pub(super) fn without_dead_lettering<R>(&self, capture: impl FnOnce() -> R) -> R {
        let gate = &self.extension::<Gate>().0;
        *gate.write() = Some(Mutex::default());
        let result = capture();
        let (mut follow_up, now_ms) = (FollowUp::default(), self.now_ms());
        // Keep the write lock, so that later dead letters do not overtake the deferred ones.
        let mut guard = gate.write();
        for dead in guard.take().into_iter().flat_map(Mutex::into_inner) {
            follow_up.merge(self.dead_letter(dead, now_ms));
        }
        drop(guard);
        self.run_follow_up(follow_up, now_ms);
        result
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::{EntryBuilder, NewMessage};

    use super::*;

    #[test]
    fn dead_letter_stays_in_its_source_during_a_capture_and_moves_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_owned();
        let (node, _) = Node::start(config, 1 << 30).unwrap();
        let definitions = r#"{"queues": [{"name": "target"}, {"name": "source", "arguments":
            {"x-max-length": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "target"}}]}"#;
        node.import(definitions.as_bytes(), Some("/"), None)
            .unwrap();
        let queue = |name| node.topology().queue("/", name).cloned().unwrap();
        let (source, target) = (queue("source"), queue("target"));
        let captured = || {
            [&source, &target].map(|queue| {
                let group = node.group(queue.group).unwrap();
                group.capture(queue.id.0).unwrap().messages()
            })
        };
        let message = NewMessage {
            exchange: b"",
            routing_key: b"source",
            properties: &[0, 0],
            body: &[b"body"],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: node.now_ms(),
        };
        node.without_dead_lettering(|| {
            let mut entry = EntryBuilder::default();
            entry.enqueue(&[source.id.0], &message, false);
            let group = node.group(source.group).unwrap();
            let submitted = node.submit_local(group, Some(entry), &[], false, node.now_ms());
            submitted.unwrap();
            assert_eq!(captured(), [1, 0]);
        });
        assert_eq!(captured(), [0, 1]);
    }
}
