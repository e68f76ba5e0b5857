//! Finds the argument of a queue or an exchange that a user meant.
//!
//! A broker accepts any argument and ignores those that it does not know, so a typing error has no
//! other sign than a missing effect.

use leveret_topology::setting::{self, Setting};

use super::closest;

/// The arguments of exchanges, including those that federation and super streams set.
const OF_EXCHANGES: [&str; 14] = [
    setting::ALTERNATE_EXCHANGE.key,
    setting::CACHE_SIZE.key,
    setting::CACHE_TTL.key,
    setting::CACHE_PERSISTENCE.key,
    setting::QUORUM_INITIAL_GROUP_SIZE.argument,
    setting::INTERNAL_PURPOSE.argument,
    "hash-header",
    "hash-property",
    "x-delayed-type",
    "x-downstream-name",
    "x-downstream-vhost",
    "x-max-hops",
    "x-recent-history-length",
    "x-super-stream",
];

/// The type of object that is declared with arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Declared {
    /// A queue or a stream.
    Queue,
    /// An exchange.
    Exchange,
}

impl Declared {
    fn arguments(self) -> impl Iterator<Item = &'static str> {
        let of_queues = Setting::arguments().filter(move |_| self == Declared::Queue);
        let of_exchanges = OF_EXCHANGES.into_iter();
        let of_exchanges = of_exchanges.filter(move |_| self == Declared::Exchange);
        of_queues.map(|row| row.argument).chain(of_exchanges)
    }

    /// Whether the broker knows this argument.
    pub fn has_argument(self, name: &str) -> bool {
        self.arguments().any(|known| known == name)
    }

    /// The known argument that the unknown `name` probably stands for.
    pub fn nearest_argument(self, name: &str) -> Option<&'static str> {
        // `x-ttl` and `x-max-len` are parts of a name.
        let part = name.strip_prefix("x-").filter(|part| part.len() >= 3);
        let has_part = |known: &&str| {
            part.is_some_and(|part| known.starts_with(name) || known.ends_with(&format!("-{part}")))
        };
        closest(name, self.arguments())
            .or_else(|| closest(&format!("x-{name}"), self.arguments()))
            .or_else(|| {
                self.arguments()
                    .filter(has_part)
                    .min_by_key(|known| known.len())
            })
    }
}

#[cfg(test)]
mod tests {
    use super::Declared::{Exchange, Queue};

    #[test]
    fn misspelled_arguments_have_a_nearest_name_and_those_of_applications_have_none() {
        for (kind, typed, meant) in [
            (Queue, "x-mesage-ttl", Some("x-message-ttl")),
            (Queue, "X_Max_Length", Some("x-max-length")),
            (Queue, "expires", Some("x-expires")),
            (Queue, "x-ttl", Some("x-message-ttl")),
            (Queue, "x-max-len", Some("x-max-length")),
            (Queue, "x-owner", None),
            (Queue, "x-ending", None),
            (Exchange, "x-alternate-exchange", Some("alternate-exchange")),
        ] {
            assert!(!kind.has_argument(typed), "{typed}");
            assert_eq!(kind.nearest_argument(typed), meant, "{typed}");
        }
        assert!(Queue.has_argument("x-ha-policy") && Exchange.has_argument("x-cache-ttl"));
    }
}
