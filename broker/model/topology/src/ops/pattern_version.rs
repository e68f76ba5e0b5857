//! Keeps patterns that release 0.1.0 cannot compile out of the metadata until cluster version 2.

use leveret_bytes::ClusterFeature;

use crate::command::Command;
use crate::pattern::{Pattern, Syntax};
use crate::refusal::Refusal;
use crate::state::Topology;

impl Command {
    /// The first pattern of this command that is valid only as PCRE, and so needs cluster
    /// version 2.
    fn pcre_pattern(&self) -> Option<&str> {
        match self {
            Command::SetPolicy(set) => first_pcre(&[&set.pattern]),
            Command::SetPermissions(set) => first_pcre(&[&set.configure, &set.write, &set.read]),
            Command::SetTopicPermissions(set) => first_pcre(&[&set.write, &set.read]),
            _ => None,
        }
    }
}

/// The first of `sources` that is valid only as PCRE.
pub(crate) fn first_pcre<'s>(sources: &[&'s str]) -> Option<&'s str> {
    let is_pcre = |source: &&str| Pattern::new(source).is_ok_and(|p| p.syntax() == Syntax::Pcre);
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
        match command.pcre_pattern() {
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
    fn variables_do_not_change_the_syntax_of_a_topic_pattern() {
        let topic = TopicPermissions::new("^{username}$", r"^\Q{username}\E$").unwrap();
        assert!(!topic.write.is_match("a", &[("username", PCRE)], false));
        assert!(topic.read.is_match("a.b", &[("username", "a.b")], false));
        assert!(!topic.read.is_match("axb", &[("username", "a.b")], false));
    }
}
