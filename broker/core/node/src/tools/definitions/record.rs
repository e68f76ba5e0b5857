//! The record of the objects that the nodes' configured definitions had at their last starts.
//!
//! An object is known by its digest, so one that is changed in the file counts as new. Each node has
//! its own entry, because the nodes get a changed file one after another. The record is a task of
//! the metadata, whose revision keeps two starting nodes from overwriting each other's entry.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_topology::{ChangeTask, Command, Topology};
use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};
use serde_json::json;

const TASK: &str = "definitions";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(skip)]
    revision: u64,
    /// The different sets of digests, each sorted and in base64. The last one was new most recently.
    sets: Vec<String>,
    /// The index of each node's set. A standalone node has the empty name.
    nodes: BTreeMap<String, usize>,
}

impl Record {
    pub(super) fn of(topology: &Topology) -> Record {
        let Some(task) = topology.task(TASK) else {
            return Record::default();
        };
        Record {
            revision: task.revision,
            ..Record::deserialize(task.value).unwrap_or_default()
        }
    }

    /// Whether no start has recorded its definitions.
    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    /// The command that marks the definitions as imported by a release that has kept no record. The
    /// mark is a record without digests. `None` if there is a record or a mark.
    pub(crate) fn mark(topology: &Topology) -> Option<Command> {
        topology.task(TASK).is_none().then(|| {
            Command::ChangeTask(ChangeTask {
                name: TASK.to_owned(),
                revision: 0,
                value: Some(json!(Record::default())),
            })
        })
    }

    /// Whether no start has recorded its definitions since [`Record::mark`].
    pub(super) fn is_mark(&self) -> bool {
        self.revision > 0 && self.is_empty()
    }

    /// The digests that `node` does not import: its own and the latest ones, or all for a new node.
    pub(super) fn known_to(&self, node: &str) -> FxHashSet<u64> {
        let own = self.nodes.get(node);
        let mut known = FxHashSet::default();
        for (at, set) in self.sets.iter().enumerate() {
            if own.is_none_or(|own| *own == at) || at + 1 == self.sets.len() {
                let bytes = STANDARD.decode(set).unwrap_or_default();
                known.extend(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes));
            }
        }
        known
    }

    /// The command that records the sorted `digests` for `node` and forgets former members, unless
    /// that changes nothing.
    pub(super) fn update(
        &self,
        node: &str,
        digests: &[u64],
        topology: &Topology,
    ) -> Option<Command> {
        let bytes = Vec::from_iter(digests.iter().flat_map(|digest| digest.to_le_bytes()));
        let own = STANDARD.encode(bytes);
        let mut by_node = BTreeMap::new();
        for (name, at) in &self.nodes {
            if name == node || topology.nodes().any(|member| member.name == name.as_str()) {
                by_node.extend(self.sets.get(*at).map(|set| (name.as_str(), set)));
            }
        }
        let latest = match by_node.insert(node, &own) {
            Some(before) if *before == own => return None,
            None if self.revision == 0 && digests.is_empty() => return None,
            None if self.sets.contains(&own) => self.sets.last()?,
            _ => &own,
        };
        let is_used = |set: &&String| *set != latest && by_node.values().any(|used| used == set);
        let sets = Vec::from_iter(self.sets.iter().filter(is_used).chain([latest]).cloned());
        let mut nodes = BTreeMap::new();
        for (name, used) in by_node {
            nodes.insert(name.to_owned(), sets.iter().position(|set| set == used)?);
        }
        let revision = self.revision;
        Some(Command::ChangeTask(ChangeTask {
            name: TASK.to_owned(),
            revision,
            value: Some(json!(Record {
                revision,
                sets,
                nodes
            })),
        }))
    }
}
