//! Reduces a timeline to one event for each step of a message.
//!
//! Every replica records that a message enters and leaves its queue. A step is the first of those
//! records, unless the event of a client or of dead-lettering has already said the same.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::Seq;

use crate::event::EventKind;
use crate::timeline::{NodeEvent, Timeline};

type Place = (QueueId, Seq);

/// The steps that were shown, over successive polls.
#[derive(Debug, Default)]
pub struct Steps {
    entered: BTreeSet<Place>,
    left: BTreeSet<Place>,
    /// The reason for which another event has said that a message leaves.
    announced: BTreeMap<Place, String>,
    /// The node whose refusals are shown for each log entry.
    refusing: BTreeMap<(GroupId, Option<u64>), String>,
}

impl Steps {
    /// Returns the new steps among `events`, which `timeline` has selected.
    pub fn select(&mut self, timeline: &Timeline, events: Vec<NodeEvent>) -> Vec<NodeEvent> {
        // The clocks of nodes differ, and a replica may apply an entry after the delivery.
        let mut entries = BTreeMap::new();
        for (node, event) in &events {
            let Some(place) = event.what.place() else {
                continue;
            };
            if let Some(why) = announced_reason(&event.what) {
                self.announced.insert(place, why.to_owned());
            }
            if matches!(event.what, EventKind::Logged { .. }) && self.entered.insert(place) {
                entries.insert(place, (node.clone(), event.clone()));
            }
        }
        let mut steps = Vec::new();
        for (node, event) in events {
            steps.extend(event.what.place().and_then(|place| entries.remove(&place)));
            match &event.what {
                EventKind::Logged { .. } => {}
                EventKind::Gone { why, index, .. } => {
                    for place in timeline.known(&event.what) {
                        if self.left.insert(*place) && self.announced.get(place) != Some(why) {
                            let mut step = event.clone();
                            step.what = EventKind::Gone {
                                queue: place.0,
                                first: place.1,
                                count: 1,
                                why: why.clone(),
                                index: *index,
                            };
                            steps.push((node.clone(), step));
                        }
                    }
                }
                EventKind::Refused { group, index } => {
                    let first = self.refusing.entry((*group, *index));
                    if *first.or_insert_with(|| node.clone()) == node {
                        steps.push((node, event));
                    }
                }
                _ => steps.push((node, event)),
            }
        }
        steps
    }
}

/// The reason for which the message of this event is about to leave its queue.
fn announced_reason(what: &EventKind) -> Option<&str> {
    match what {
        EventKind::Settled { how, .. } if how == "acked" => Some(how),
        EventKind::Delivered { no_ack: true, .. } => Some("acked"),
        EventKind::DeadLettered { stuck: true, .. } => None,
        // A delay queue settles a message that it has passed on.
        EventKind::DeadLettered { why, .. } if why == "due" => Some("acked"),
        EventKind::DeadLettered { why, .. } => Some(why),
        _ => None,
    }
}
