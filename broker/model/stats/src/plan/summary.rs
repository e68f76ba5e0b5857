//! Adds a plan up, and puts it into words.

use std::cmp::Reverse;

use serde::Serialize;

use super::{Change, Effect, Extent, Plan, QueueLoss};

/// The most names in a sentence.
const NAMES_MAX: usize = 5;

/// How much a sentence matters. Plans list the sentences in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// The broker accepts the request, although it cannot do what its author wants.
    Mistake,
    /// Something is lost or stops working, so the user must be asked.
    Harm,
    /// Any other effect.
    Info,
}

/// One fact of a plan.
#[derive(Debug, Serialize)]
pub struct Sentence {
    /// How much it matters.
    pub level: Level,
    /// It may quote any name, so a front end must escape it.
    pub text: String,
}

/// `1 queue`, `2 queues` or `2 policies`.
pub fn counted(count: u64, noun: &str) -> String {
    match (count, noun.strip_suffix('y')) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{count} {stem}ies"),
        (_, None) => format!("{count} {noun}s"),
    }
}

/// The first few names, and the number of the others.
pub fn some_of<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let others = names.len().saturating_sub(NAMES_MAX);
    let first = Vec::from_iter(names.take(NAMES_MAX)).join(", ");
    if others == 0 {
        first
    } else {
        format!("{first} and {others} more")
    }
}

fn messages_of(losses: &[QueueLoss], extent: Extent) -> Option<String> {
    let losses = || losses.iter().filter(|loss| loss.extent == extent);
    losses().next()?;
    let sum: Option<u64> = losses().map(|loss| loss.messages).sum();
    let unknown = || "an unknown number of messages".to_owned();
    Some(sum.map_or_else(unknown, |sum| counted(sum, "message")))
}

/// The sentence on effects that have one change and one kind.
fn sentence(effects: &[Effect], losses: &[QueueLoss]) -> Option<Sentence> {
    let Effect { change, kind, .. } = effects.first()?;
    let objects = counted(effects.len() as u64, kind);
    let (level, what) = match change {
        Change::Deletes => match messages_of(losses, Extent::All).filter(|_| *kind == "queue") {
            Some(messages) => (Level::Harm, format!("deletes {objects} with {messages}")),
            None => (Level::Harm, format!("deletes {objects}")),
        },
        Change::Ends => (Level::Harm, format!("later deletes {objects}")),
        Change::Breaks => (Level::Harm, format!("breaks {objects}")),
        Change::Starts => (Level::Info, format!("starts {objects}")),
        Change::Grants => (Level::Info, format!("grants {objects}")),
        Change::Replaces => (Level::Info, format!("replaces {objects}")),
        Change::Adds => (Level::Info, format!("creates {objects}")),
    };
    let names = some_of(effects.iter().map(|effect| effect.name.as_str()));
    let text = format!("This {what}: {names}.");
    Some(Sentence { level, text })
}

impl Plan {
    /// Adds a sentence.
    pub fn say(&mut self, level: Level, text: impl Into<String>) {
        let text = text.into();
        self.summary.push(Sentence { level, text });
    }

    /// Adds a harmful consequence, which the user confirms with the plan.
    pub fn warn(&mut self, text: String) {
        self.harm.name(&text);
        self.say(Level::Harm, text);
    }

    /// Sorts the lists, adds them up, and puts the sentences on them before the others.
    pub fn summarize(&mut self, changes_policies: bool) {
        self.effects.sort_unstable();
        self.effects.dedup();
        self.effect_count = self.effects.len();
        self.drops.sort_by_key(|dropped| Reverse(dropped.messages));
        self.moves
            .sort_by_cached_key(|planned| (planned.waits_for.is_none(), planned.queue.clone()));
        let dropped: u64 = self.drops.iter().map(|dropped| dropped.messages).sum();
        let lost: u64 = self.losses.iter().filter_map(|loss| loss.messages).sum();
        let moves = self.moves.iter().filter(|planned| planned.changes_nodes());
        self.totals.moves = moves.count();
        self.totals.queues = self.queues.len();
        self.totals.exchanges = self.exchanges.len();
        self.totals.dropped_messages += dropped + lost;

        let others = std::mem::take(&mut self.summary);
        if let Some(messages) = messages_of(&self.losses, Extent::Waiting) {
            self.say(Level::Harm, format!("This deletes {messages}."));
        }
        if changes_policies {
            self.say_policies(dropped);
        }
        let is_alike = |a: &Effect, b: &Effect| (a.change, a.kind) == (b.change, b.kind);
        let mut groups = Vec::from_iter(self.effects.chunk_by(is_alike));
        // Messages matter most.
        groups.sort_by_key(|group| group[0].kind != "queue");
        let sentences = groups.into_iter();
        self.summary
            .extend(sentences.filter_map(|group| sentence(group, &self.losses)));
        self.summary.extend(others);
        self.summary.sort_by_key(|sentence| sentence.level);
    }

    fn say_policies(&mut self, dropped: u64) {
        let totals = &self.totals;
        let (moves, uncounted) = (totals.moves, totals.uncounted_queues as u64);
        let mut affected = counted(totals.queues as u64, "queue");
        if totals.exchanges > 0 {
            affected += &format!(" and {}", counted(totals.exchanges as u64, "exchange"));
        }
        let is_harmful = dropped > 0 || !self.moves.is_empty();
        let dropped = counted(dropped, "message");
        self.say(
            if is_harmful { Level::Harm } else { Level::Info },
            format!("This affects {affected}, moves {moves}, and drops {dropped}."),
        );
        if let regrouped @ 1.. = self.moves.len() - moves {
            let queues = counted(regrouped as u64, "queue");
            let text = format!("It copies {queues} into another Raft group on the same nodes.");
            self.say(Level::Info, text);
        }
        if !self.unknown_nodes.is_empty() {
            let nodes = some_of(self.unknown_nodes.iter().map(|name| name.as_str()));
            self.warn(format!(
                "The cluster has no node named {nodes}. Check ha-params; other nodes would get the \
                 replicas."
            ));
        }
        if uncounted > 0 {
            let queues = counted(uncounted, "queue");
            self.warn(format!(
                "These figures leave out {queues} that could not be counted."
            ));
        }
    }
}
