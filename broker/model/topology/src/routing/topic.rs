//! Topic exchanges (AMQP 0-9-1 section 3.1.3.3): a trie over the words of the binding keys. `*`
//! matches one word, and `#` matches zero or more.
//!
//! Words are separated by dots and may be empty. The empty key has no words.

use rustc_hash::{FxHashMap, FxHashSet};

use super::targets::Targets;
use super::{Cursor, Target};
use crate::budget::{Budget, Interruption};

type NodeIndex = u32;
const ROOT: NodeIndex = 0;
const ONE_WORD: &[u8] = b"*";
const ANY_WORDS: &[u8] = b"#";

/// The trie. Nodes are removed with the last binding below them.
#[derive(Debug)]
pub(crate) struct Topic {
    nodes: Vec<Node>,
    free: Vec<NodeIndex>,
}

#[derive(Debug, Default)]
struct Node {
    /// Children by word, excluding the wildcards.
    words: FxHashMap<Box<[u8]>, NodeIndex>,
    one_word: Option<NodeIndex>,
    any_words: Option<NodeIndex>,
    /// Whether the path from the root contains a `#`, including this node.
    below_any_words: bool,
    targets: Targets,
}

impl Node {
    fn child(&self, word: &[u8]) -> Option<NodeIndex> {
        match word {
            ONE_WORD => self.one_word,
            ANY_WORDS => self.any_words,
            word => self.words.get(word).copied(),
        }
    }

    fn is_unused(&self) -> bool {
        self.targets.is_empty()
            && self.words.is_empty()
            && self.one_word.is_none()
            && self.any_words.is_none()
    }
}

impl Default for Topic {
    fn default() -> Self {
        Topic {
            nodes: vec![Node::default()],
            free: Vec::new(),
        }
    }
}

/// The remaining words of a key, or `None` at its end.
type Rest<'a> = Option<&'a [u8]>;

fn words(key: &[u8]) -> Rest<'_> {
    (!key.is_empty()).then_some(key)
}

/// Splits off the first word.
#[inline]
fn split(rest: &[u8]) -> (&[u8], Rest<'_>) {
    match rest.iter().position(|octet| *octet == b'.') {
        Some(dot) => (&rest[..dot], Some(&rest[dot + 1..])),
        None => (rest, None),
    }
}

impl Topic {
    pub fn add(&mut self, key: &[u8], target: Target) {
        let mut node = ROOT;
        let mut rest = words(key);
        while let Some(remaining) = rest {
            let (word, after) = split(remaining);
            node = match self.nodes[node as usize].child(word) {
                Some(child) => child,
                None => self.add_child(node, word),
            };
            rest = after;
        }
        self.nodes[node as usize].targets.add(target);
    }

    fn add_child(&mut self, parent: NodeIndex, word: &[u8]) -> NodeIndex {
        let below_any_words = word == ANY_WORDS || self.nodes[parent as usize].below_any_words;
        let node = Node {
            below_any_words,
            ..Node::default()
        };
        let child = match self.free.pop() {
            Some(id) => {
                self.nodes[id as usize] = node;
                id
            }
            None => {
                self.nodes.push(node);
                (self.nodes.len() - 1) as NodeIndex
            }
        };
        let parent = &mut self.nodes[parent as usize];
        match word {
            ONE_WORD => parent.one_word = Some(child),
            ANY_WORDS => parent.any_words = Some(child),
            word => {
                parent.words.insert(word.into(), child);
            }
        }
        child
    }

    pub fn remove(&mut self, key: &[u8], target: Target) {
        let mut path: Vec<(NodeIndex, &[u8])> = Vec::new();
        let mut node = ROOT;
        let mut rest = words(key);
        while let Some(remaining) = rest {
            let (word, after) = split(remaining);
            let Some(child) = self.nodes[node as usize].child(word) else {
                return;
            };
            path.push((node, word));
            node = child;
            rest = after;
        }
        self.nodes[node as usize].targets.remove(target);
        while let Some((parent, word)) = path.pop() {
            if !self.nodes[node as usize].is_unused() {
                return;
            }
            self.free.push(node);
            let parent_node = &mut self.nodes[parent as usize];
            match word {
                ONE_WORD => parent_node.one_word = None,
                ANY_WORDS => parent_node.any_words = None,
                word => {
                    parent_node.words.remove(word);
                }
            }
            node = parent;
        }
    }

    /// Calls `found` for each target that matches one of `keys`.
    pub(super) fn route(
        &self,
        keys: &[&[u8]],
        cursor: &mut Cursor,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        let mut search = Search {
            nodes: &self.nodes,
            visited: FxHashSet::default(),
            reported: (keys.len() > 1).then(FxHashSet::default),
            found,
        };
        cursor.for_each(keys, budget, |key, budget| {
            search.visited = FxHashSet::default();
            search.walk(ROOT, words(key), budget)
        })
    }
}

/// The search for the keys of one message, within one slice.
struct Search<'a, F> {
    nodes: &'a [Node],
    /// The `#` nodes below another `#` that the current key has visited. This set prevents
    /// exponential backtracking.
    ///
    /// A node has only one path from the root, and the `#` above it skips words one at a time. The
    /// first visit therefore has the longest remaining key, and later visits find nothing new.
    visited: FxHashSet<NodeIndex>,
    /// For a message with several keys, the reported nodes that have many targets.
    reported: Option<FxHashSet<NodeIndex>>,
    found: &'a mut F,
}

impl<F: FnMut(Target)> Search<'_, F> {
    fn report(&mut self, id: NodeIndex, budget: &mut Budget) -> Result<(), Interruption> {
        let targets = &self.nodes[id as usize].targets;
        if targets.are_many() && self.reported.as_mut().is_some_and(|all| !all.insert(id)) {
            return Ok(());
        }
        targets.report(budget, &mut *self.found)
    }

    fn walk(
        &mut self,
        id: NodeIndex,
        rest: Rest<'_>,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        let nodes = self.nodes;
        let node = &nodes[id as usize];
        if let Some(child) = node.any_words
            && (!node.below_any_words || self.visited.insert(child))
        {
            self.walk_any_words(child, rest, budget)?;
        }
        let Some(remaining) = rest else {
            budget.spend(1)?;
            return self.report(id, budget);
        };
        let (word, after) = split(remaining);
        // `split` reads one byte at a time.
        budget.spend(2 + word.len() / 8)?;
        if let Some(child) = node.one_word {
            self.walk(child, after, budget)?;
        }
        // In a routing key, `*` and `#` are literal words.
        if let Some(child) = node.words.get(word) {
            self.walk(*child, after, budget)?;
        }
        Ok(())
    }

    /// Continues from a `#` node, skipping each possible number of words.
    fn walk_any_words(
        &mut self,
        id: NodeIndex,
        mut rest: Rest<'_>,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        if self.nodes[id as usize].is_leaf() {
            // A trailing `#` matches any remainder.
            return self.report(id, budget);
        }
        loop {
            self.walk(id, rest, budget)?;
            match rest {
                Some(remaining) => rest = split(remaining).1,
                None => return Ok(()),
            }
        }
    }
}

impl Node {
    fn is_leaf(&self) -> bool {
        self.words.is_empty() && self.one_word.is_none() && self.any_words.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(topic: &Topic, key: &str) -> Vec<u32> {
        let mut found = Vec::new();
        let mut add = |target| {
            if let Target::Queue(slot) = target {
                found.push(slot);
            }
        };
        let (cursor, budget) = (&mut Cursor::default(), &mut Budget::default());
        let routed = topic.route(&[key.as_bytes()], cursor, budget, &mut add);
        assert_eq!(routed, Ok(()));
        found.sort_unstable();
        found.dedup();
        found
    }

    fn topic(keys: &[&str]) -> Topic {
        let mut topic = Topic::default();
        for (slot, key) in keys.iter().enumerate() {
            topic.add(key.as_bytes(), Target::Queue(slot as u32));
        }
        topic
    }

    #[test]
    fn wildcards_match_words() {
        let keys = [
            "a.b", "a.*", "a.#", "#", "*.b", "#.b", "a.#.b", "", "*", "a..b", "*.*.*",
        ];
        let topic = topic(&keys);
        let check = |key: &str, expected: &[&str]| {
            let found: Vec<&str> = matches(&topic, key)
                .iter()
                .map(|n| keys[*n as usize])
                .collect();
            assert_eq!(found, expected, "{key}");
        };
        check("a.b", &["a.b", "a.*", "a.#", "#", "*.b", "#.b", "a.#.b"]);
        check("", &["#", ""]);
        check("a", &["a.#", "#", "*"]);
        check("b", &["#", "#.b", "*"]);
        check("a.x.y.b", &["a.#", "#", "#.b", "a.#.b"]);
        check("a..b", &["a.#", "#", "#.b", "a.#.b", "a..b", "*.*.*"]);
        check(".", &["#"]);
        check("..", &["#", "*.*.*"]);
    }

    #[test]
    fn wildcards_in_a_routing_key_are_plain_words() {
        let topic = topic(&["a.b", "a.*", "a.#"]);
        assert_eq!(matches(&topic, "a.*"), [1, 2]);
        assert_eq!(matches(&topic, "a.#"), [1, 2]);
    }

    #[test]
    fn removal_leaves_no_nodes_behind() {
        let keys = ["a.b.c", "a.#.c", "a.*", "#", "", "x.y.z.#"];
        let mut topic = topic(&keys);
        for (slot, key) in keys.iter().enumerate() {
            topic.remove(key.as_bytes(), Target::Queue(slot as u32));
            assert!(!matches(&topic, "a.b.c").contains(&(slot as u32)));
        }
        assert_eq!(topic.free.len(), topic.nodes.len() - 1);
        assert!(topic.nodes[ROOT as usize].is_unused());
        topic.remove(b"not.there", Target::Queue(1));
    }

    #[test]
    fn many_wildcards_do_not_take_exponential_time() {
        // Without the set of visited nodes, this takes exponential time.
        let topic = topic(&[
            "#.a.#.a.#.a.#.a.#.a.#.a.#.a.#.a.#.a.#.b",
            "#.#.#.#.#.#.#.#.#.#.b",
        ]);
        let key = "a.".repeat(120) + "c";
        assert_eq!(matches(&topic, &key), [] as [u32; 0]);
        assert_eq!(matches(&topic, &("a.".repeat(120) + "b")), [0, 1]);
    }
}
