//! The table of the queries that a node answers, and the ways in which higher crates ask them.

use std::time::Duration;

use bytes::Bytes;
use leveret_topology::QueueInfo;

use super::admin_handler::RunCommand;
use crate::Node;
use crate::admin::{accounts, audit, old_passwords};
use crate::base::panic_scope::read_only;
use crate::membership::moves::requests as moves;
use crate::queues::reports::peers as reports;
use crate::queues::search::SearchStep;
use crate::queues::transaction::StalledParts;
use crate::recovery::local_damage::DamageReports;
use crate::replicas::group_majorities::survey::SurveyRound;
use crate::replicas::leadership::BalanceLeaders;
use crate::replicas::mirror_check::CheckMirrors;
use crate::replicas::rpc::query::{Answers, Codec, Form, LIST_TIMEOUT, Nodes, Query};
use crate::replicas::rpc::{REQUEST_TIMEOUT, WireQuery};
use crate::tools::{calls, messages};

/// A row of the table. [`handlers!`](crate::handlers) builds it.
pub struct Handler {
    /// The query's name.
    pub name: &'static str,
    /// What a panic in the handler ends.
    pub on_panic: OnPanic,
    /// Decodes a peer's query, and encodes the answer.
    pub respond: fn(&Node, Bytes, Form) -> Option<Vec<u8>>,
}

/// What a panic in a handler ends.
pub enum OnPanic {
    /// Only the query, because the handler leaves no state half changed.
    EndQuery,
    /// The process.
    EndProcess,
}

/// Builds rows of the table. Each line has an [`OnPanic`], a node's part, and that part's queries.
#[macro_export]
macro_rules! handlers {
    ($($on_panic:ident, |$node:ident| $part:expr => [$($query:ty),* $(,)?];)*) => {
        &[$($($crate::query_table::Handler {
            name: <$query as $crate::query::Query>::NAME,
            on_panic: $crate::query_table::OnPanic::$on_panic,
            respond: |$node, body, form| $crate::query_table::respond::<$query>($part, body, form),
        },)*)*]
    };
}

/// The [`Handler::respond`] of a query.
pub fn respond<Q: Query>(part: &Q::Part, body: Bytes, form: Form) -> Option<Vec<u8>> {
    Q::Codec::encode(Q::decode(body)?.answer(part)?, form)
}

/// This crate's rows. The [`AdminHandler`](crate::AdminHandler) adds those of the higher crates.
pub const HANDLERS: &[Handler] = handlers! {
    EndQuery, |node| &node.queue_reports => [
        reports::Views, reports::View, reports::Length, reports::ReplicaLengths, reports::Retries,
        reports::Stuck, reports::OldestAges, reports::NotableKeys, reports::ProblemKeys,
        reports::Deduplication, reports::StuckIn,
    ];
    EndQuery, |node| &node.queues => [StalledParts];
    EndQuery, |node| &node.scrubber => [DamageReports];
    EndQuery, |node| &node.calls => [calls::CallFeeds, calls::CallReport, calls::CallStalls];
    EndQuery, |node| &node.admin => [old_passwords::OldPasswordClients];
    EndQuery, |node| node.admin.accounts() => [accounts::TotalAccount, accounts::QueueAccount];
    EndQuery, |node| node.admin.audit() => [audit::AuditList, audit::AuditCopy];
    EndProcess, |node| node => [RunCommand];
    EndProcess, |node| &node.messages => [
        messages::QueueJobs, messages::Unacked, messages::KeyHolders,
    ];
    EndProcess, |node| &node.messages.finder => [SearchStep];
    EndProcess, |node| &node.mode.member()?.majorities => [SurveyRound];
    EndProcess, |node| &node.mode.member()?.leadership => [BalanceLeaders];
    EndProcess, |node| &node.mode.member()?.mirror_check => [CheckMirrors];
    EndProcess, |node| node.cluster()?.queue_mover() => [
        moves::FreeSpace, moves::PauseDeadLetters, moves::CommitStep, moves::Stay, moves::Measure,
        moves::AppliedStep,
    ];
};

impl Node {
    /// Answers a peer. Returns `None` if the query is unknown or malformed. Blocks.
    pub(super) fn respond(&self, WireQuery { name, body, form }: WireQuery) -> Option<Vec<u8>> {
        let higher = self.admin_handler.get().map(|handler| handler.queries());
        let higher = higher.unwrap_or_default().iter().copied().flatten();
        let handler = HANDLERS.iter().chain(higher).find(|row| row.name == name)?;
        match handler.on_panic {
            OnPanic::EndQuery => read_only(|| (handler.respond)(self, body, form)),
            OnPanic::EndProcess => (handler.respond)(self, body, form),
        }
    }

    /// The nodes that a query can reach.
    pub fn nodes(&self) -> Nodes<'_> {
        self.mode.nodes()
    }

    /// The answer of the node with this name, or `None` if it is unknown or gives none. Blocks.
    pub fn ask<Q: Query<Part = Node>>(&self, name: &str, query: &Q) -> Option<Q::Answer> {
        let id = self.admin.peers().id_of(name)?;
        self.nodes().ask(self, id, query, REQUEST_TIMEOUT)
    }

    /// The answers of all reachable nodes. Blocks.
    pub fn ask_all<Q: Query<Part = Node>>(&self, query: &Q) -> Answers<Q::Answer> {
        self.nodes().ask_all(self, query, LIST_TIMEOUT)
    }

    /// Whether any node says yes. The peers are asked only if this node does not. Blocks.
    pub fn ask_any<Q: Query<Part = Node, Answer = bool>>(&self, query: &Q) -> bool {
        let ask_peers = || self.nodes().send_to_peers(query).wait(LIST_TIMEOUT);
        query.answer(self) == Some(true) || ask_peers().values().any(|is_yes| is_yes)
    }

    /// The answer of a queue's leader. It waits up to `timeout` for a new leader. Blocks.
    pub fn ask_leader<Q: Query<Part = Node>>(
        &self,
        queue: &QueueInfo,
        query: &Q,
        timeout: Duration,
    ) -> Option<Q::Answer> {
        (self.queues).ask_leader(self, queue, query, timeout, REQUEST_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::assert_released as pin;

    /// The bytes are those of the encoders of b3758999.
    #[test]
    fn queries_have_the_bytes_of_release_0_7_0() {
        pin::<reports::Views>(3, "");
        pin::<reports::Retries>(3, "\x01");
        pin::<reports::Stuck>(3, "stuck");
        pin::<reports::ReplicaLengths>(3, "replica lengths");
        pin::<reports::OldestAges>(3, "ages");
        pin::<reports::OldestAges>(3, "ages\x07\0\0\0\0\0\0\0");
        pin::<reports::NotableKeys>(3, r#"keys{"Listing":{"queue":7,"limit":5}}"#);
        pin::<reports::ProblemKeys>(3, r#"keys{"Problems":{"held_ms":60}}"#);
        pin::<reports::View>(7, "\x07\0\0\0\0\0\0\x01\0\x01\0\0");
        pin::<reports::Length>(7, "\x07\0\0\0\0\0\0\x01\0\x01\0\0length");
        pin::<reports::Deduplication>(4, r#"{"Deduplication":{"vhost":"/"}}"#);
        pin::<StalledParts>(4, r#""WaitingParts""#);
        pin::<DamageReports>(4, r#"{"Damage":{"acknowledge":true}}"#);
        pin::<calls::CallFeeds>(4, r#"{"Calls":{"Feeds":{}}}"#);
        pin::<calls::CallReport>(4, r#"{"Calls":{"Report":{"vhost":"/","id":"a"}}}"#);
        let stalls = r#"{"Calls":{"Stalls":{"vhost":"/","window_s":60,"lists_calls":true}}}"#;
        pin::<calls::CallStalls>(4, stalls);
        pin::<old_passwords::OldPasswordClients>(4, r#"{"OldPasswordClients":null}"#);
        pin::<accounts::TotalAccount>(4, r#""TotalAccount""#);
        pin::<accounts::QueueAccount>(4, r#"{"QueueAccount":[256,7]}"#);
        let list = r#"{"AuditList":{"user":null,"vhost":null,"search":null,"limit":null}}"#;
        pin::<audit::AuditList>(4, list);
        pin::<audit::AuditCopy>(4, r#"{"AuditCopy":[]}"#);
        pin::<RunCommand>(5, "{}");
        pin::<messages::QueueJobs>(5, "messages\n[7,{\"Jobs\":{\"cancel\":\"a,1\"}}]");
        pin::<messages::QueueJobs>(5, "messages\n[7,{\"Jobs\":{\"cancel\":null}}]");
        pin::<messages::Unacked>(5, "messages\n[7,{\"Unacked\":{\"limit\":5}}]");
        pin::<messages::KeyHolders>(5, "messages\n[7,{\"Holders\":[[2,9]]}]");
        let scan = r#"{"Scan":{"filter":{"ids":null,"headers":{},"properties":{},"routing_key":null,"exchange":null,"body":null,"older_than_ms":null,"newer_than_ms":null,"reason":null,"origin":null},"seqs":{"start":0,"end":18446744073709551615},"limit":18446744073709551615,"body":{"start":0,"end":64},"elapsed_ms":0,"mode":"Waiting"}}"#;
        let remove = r#"{"Remove":{"job":3,"messages":[[4,5]],"is_move":true}}"#;
        pin::<SearchStep>(5, format!("search\n[7,{scan}]"));
        pin::<SearchStep>(5, format!("search\n[7,{remove}]"));
        let survey =
            r#"{"id":{"node":0,"incarnation":0,"number":0},"groups":[],"within_ms":0,"survey":1}"#;
        pin::<SurveyRound>(6, survey);
        let check =
            r#"{"id":{"node":1,"incarnation":2,"number":3},"groups":[0,256],"within_ms":4000}"#;
        pin::<CheckMirrors>(6, check);
        pin::<BalanceLeaders>(9, "");
        let (group, id) = ("\0\x01\0\0", "\x09\0\0\0\0\0\0\x01");
        pin::<moves::FreeSpace>(20, "\x01");
        pin::<moves::PauseDeadLetters>(20, format!("\x02{group}{id}"));
        pin::<moves::CommitStep>(20, format!("\x03{group}{id}{id}\x01\x01\0\0\0{id}\x05"));
        pin::<moves::Stay>(20, format!("\x04{id}"));
        pin::<moves::Measure>(20, format!("\x05{group}\x02\0\0\0{id}{id}"));
        pin::<moves::AppliedStep>(20, format!("\x06{group}{id}"));
    }
}
