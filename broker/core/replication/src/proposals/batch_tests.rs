//! Tests of how commands are grouped into entries.

use leveret_cluster::raft::types::LastingTerm;
use leveret_topology::{Command, SetGlobalParameter};

use super::*;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    boot: 5,
};

/// Records the first and the last number of each entry.
#[derive(Default)]
struct Entries(Mutex<Vec<(u64, u64)>>);

impl Carrier for Entries {
    fn carry(&self, _: Leader, payload: Bytes) {
        let (_, commands) = split_entry(&payload).expect("an entry");
        let last = commands.last().expect("a command");
        self.0.lock().push((commands[0].number, last.number));
    }
}

struct Proposer {
    proposals: Proposals,
    entries: Arc<Entries>,
}

impl Proposer {
    fn new() -> Proposer {
        let entries = Arc::new(Entries::default());
        let proposals = Proposals::new(SESSION, entries.clone());
        let proposer = Proposer { proposals, entries };
        proposer.elect(LastingTerm(1));
        proposer
    }

    fn elect(&self, term: LastingTerm) {
        let (node, era) = (2, 0);
        self.proposals.set_leader(Some(Leader {
            node: NodeId(node),
            term,
            era,
        }));
    }

    fn propose(&self, count: usize) {
        for _ in 0..count {
            self.proposals.propose(&Command::NoOp, Box::new(drop));
        }
    }

    fn chain(&self, command: &Command, count: usize) -> usize {
        let commands = vec![command; count];
        self.proposals
            .propose_chain(&commands, || (Box::new(|| true), Box::new(drop)))
    }

    fn apply(&self, number: u64) {
        self.proposals
            .applied(number, SESSION, number, Ok(Outcome::default()));
    }

    fn sent(&self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.entries.0.lock())
    }
}

#[test]
fn commands_behind_a_full_window_share_bounded_entries() {
    let proposer = Proposer::new();
    proposer.propose(600);
    assert_eq!(proposer.sent(), [(1, 1), (2, 2)]);
    proposer.apply(1);
    assert_eq!(proposer.sent(), [(3, 514)]);
    proposer.apply(2);
    assert_eq!(proposer.sent(), [(515, 600)]);
    proposer.propose(2);
    proposer.apply(3);
    assert_eq!(proposer.sent(), []);
    proposer.proposals.flush();
    assert_eq!(proposer.sent(), [(601, 602)]);
}

#[test]
fn chain_stays_in_one_entry_when_it_is_resent() {
    let proposer = Proposer::new();
    proposer.propose(300);
    assert_eq!(proposer.chain(&Command::NoOp, 300), 300);
    proposer.propose(1);
    proposer.apply(1);
    proposer.sent();
    proposer.elect(LastingTerm(2));
    assert_eq!(proposer.sent(), [(2, 300), (301, 601)]);
}

#[test]
fn chain_is_cut_to_the_size_of_an_entry() {
    let of_size = |bytes| {
        let (name, value) = ("p".into(), "x".repeat(bytes).into());
        Command::SetGlobalParameter(SetGlobalParameter { name, value })
    };
    let proposer = Proposer::new();
    assert_eq!(proposer.chain(&Command::NoOp, 1000), BATCH_COMMANDS_MAX);
    assert_eq!(proposer.chain(&of_size(BATCH_BYTES_MAX / 3), 5), 2);
    assert_eq!(proposer.chain(&of_size(BATCH_BYTES_MAX), 5), 1);
    proposer.propose(1);
    proposer.proposals.flush();
    let entries = [(1, 512), (513, 514), (515, 515), (516, 516)];
    assert_eq!(proposer.sent(), entries);
}

#[test]
fn snapshot_opens_the_window() {
    let proposer = Proposer::new();
    proposer.propose(5);
    proposer.sent();
    proposer.proposals.snapshot_installed(9, 2);
    assert_eq!(proposer.sent(), [(3, 5)]);
}
