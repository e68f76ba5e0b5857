//! Keeps patterns out of the metadata: those that RabbitMQ refuses, and until cluster version 2 those
//! that release 0.1.0 cannot compile.

use leveret_bytes::ClusterFeature;

use crate::command::Command;
use crate::pattern::{Pattern, Syntax, check_pattern};
use crate::refusal::Refusal;
use crate::state::Topology;

impl Command {
    /// The patterns that this command stores.
    fn patterns(&self) -> Vec<&str> {
        match self {
            Command::SetPolicy(set) => vec![&set.pattern],
            Command::SetPermissions(set) => vec![&set.configure, &set.write, &set.read],
            Command::SetTopicPermissions(set) => vec![&set.write, &set.read],
            _ => Vec::new(),
        }
    }

    /// Refuses a pattern that the state machine accepts, and RabbitMQ does not. Stored commands,
    /// exports and backups may have such a pattern, so only an operator's own command is checked.
    ///
    /// # Errors
    /// 406 PRECONDITION_FAILED.
    pub fn check_patterns(&self) -> Result<(), Refusal> {
        for source in self.patterns() {
            if let Err(error) = check_pattern(source)
                && Pattern::as_before(source).is_ok()
            {
                let text = format!("invalid regular expression '{source}': {error}");
                return Err(Refusal::precondition(text));
            }
        }
        Ok(())
    }
}

/// The first of `sources` that is valid only as PCRE.
pub(crate) fn first_pcre<'s>(sources: &[&'s str]) -> Option<&'s str> {
    let is_pcre = |source: &&str| {
        Pattern::as_before(source).is_ok_and(|pattern| pattern.syntax() == Syntax::Translated)
    };
    sources.iter().copied().find(is_pcre)
}

impl Topology {
    /// Refuses a command that a replica of release 0.1.0 refuses for its pattern. That release
    /// proposes a pattern without checking it, so the check must be part of applying the command.
    ///
    /// A standalone node has no version in its metadata.
    pub(super) fn check_pattern_version(&self, command: &Command) -> Result<(), Refusal> {
        if self.nodes.is_empty() || ClusterFeature::PcrePatterns.is_on(self) {
            return Ok(());
        }
        match first_pcre(&command.patterns()) {
            Some(source) => Err(Refusal::precondition(format!(
                "the pattern '{source}' needs cluster version {}",
                ClusterFeature::PcrePatterns.since()
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::access::TopicPermissions;
    use crate::command::{SetPermissions, SetTopicPermissions};
    use crate::testing::{State, policy};

    const PCRE: &str = r"^[\w-.]+$";

    #[test]
    fn a_cluster_applies_pcre_patterns_only_from_version_2() {
        let mut state = State::new();
        let up = json!({"NodeUp": {"node": 1, "name": "a@b", "incarnation": 1}});
        state.apply(serde_json::from_value::<Command>(up).unwrap());
        state.apply(Command::PutUser(crate::command::PutUser {
            name: "ann".into(),
            password: None,
            tags: None,
            must_be_new: true,
            must_exist: false,
            keeps_rotation: false,
        }));
        let commands = [
            Command::SetPolicy(policy("p", PCRE, json!({"max-length": 1}))),
            Command::SetPermissions(SetPermissions {
                user: "ann".into(),
                vhost: "/".into(),
                configure: String::new(),
                write: "^a".to_owned(),
                read: PCRE.to_owned(),
            }),
            Command::SetTopicPermissions(SetTopicPermissions {
                user: "ann".into(),
                vhost: "/".into(),
                exchange: "amq.topic".into(),
                write: PCRE.to_owned(),
                read: String::new(),
            }),
        ];
        for command in &commands {
            assert!(state.refused(command.clone()).contains("cluster version 2"));
        }
        state.apply(policy("native", r"^[\w.-]+$", json!({"max-length": 1})));
        state.apply(Command::SetClusterVersion(2));
        for command in commands {
            state.apply(command);
        }
        let restored = Topology::restore(&state.topology.snapshot()).unwrap();
        assert_eq!(restored.snapshot(), state.topology.snapshot());
    }

    #[test]
    fn policy_keeps_the_reading_of_the_version_at_which_it_was_set() {
        let mut state = State::new();
        let up = json!({"NodeUp": {"node": 1, "name": "a@b", "incarnation": 1}});
        state.apply(serde_json::from_value::<Command>(up).unwrap());
        state.apply(Command::SetClusterVersion(9));
        state.apply(crate::DeclareQueue::new("/", "é"));
        let set = policy("p", r"^\w+$", json!({"max-length": 1}));
        let applies = |state: &State| {
            let restored = Topology::restore(&state.topology.snapshot()).unwrap();
            [&state.topology, &restored]
                .map(|topology| topology.queue("/", "é").unwrap().policy.is_some())
        };
        state.apply(set.clone());
        let vhost = state.topology.vhost("/").unwrap();
        let changes = state.topology.access_changes(vhost);
        assert!(matches!(&changes[..], [change] if change.kind == "policy"));
        state.apply(Command::SetClusterVersion(10));
        assert_eq!(applies(&state), [true; 2]);
        state.apply(set);
        assert_eq!(applies(&state), [false; 2]);
    }

    #[test]
    fn variables_do_not_change_the_syntax_of_a_topic_pattern() {
        let topic = TopicPermissions::new("^{username}$", r"^\Q{username}\E$").unwrap();
        assert!(!topic.write.is_match("a", &[("username", PCRE)], false));
        assert!(topic.read.is_match("a.b", &[("username", "a.b")], false));
        assert!(!topic.read.is_match("axb", &[("username", "a.b")], false));
    }
}
