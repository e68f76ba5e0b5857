//! Decides which lines an output gets, by their level and category.

use leveret_config::{LogLevel, Named};
use tracing_subscriber::filter::{LevelFilter, Targets};

/// The category of the modules that [`MODULES`] does not name.
pub(super) const DEFAULT: &str = "default";

/// The prefixes of each category's module paths. The longest matching one counts.
const MODULES: [(&str, &[&str]); 8] = [
    (
        "connection",
        &[
            "leveret_node::session",
            "leveret_net::listeners",
            "leveret_net::refusal_log",
            "leveret_net::tls::peer",
            "leveret_transport",
            "leveret_mqtt",
        ],
    ),
    (
        "channel",
        &[
            leveret_net::CHANNEL_LOG_TARGET,
            "leveret_node::session::channel",
            "leveret_node::session::consume::checks",
        ],
    ),
    (
        "queue",
        &[
            "leveret_node::queues",
            "leveret_body_store",
            "leveret_replication",
        ],
    ),
    (
        "mirroring",
        &[
            "leveret_node::membership::placement",
            "leveret_node::replicas::leadership",
        ],
    ),
    ("federation", &["leveret_federation"]),
    ("upgrade", &["leveret_node::membership::upgrade"]),
    ("ra", &["leveret_cluster::raft", "leveret_cluster::log"]),
    ("user", &["leveret_auth", "leveret_management::login"]),
];

/// The category of the module `target`, unless that is the default one.
pub(super) fn category_of(target: &str) -> Option<&'static str> {
    let all = MODULES
        .iter()
        .flat_map(|(category, modules)| modules.iter().map(move |module| (*category, *module)));
    let matching = all.filter(|(_, module)| target.starts_with(module));
    matching
        .max_by_key(|(_, module)| module.len())
        .map(|(category, _)| category)
}

/// The modules of openraft whose errors name a cause, such as a failed write. Its other modules
/// report a request to a stopped group as an error, which every clean shutdown provokes.
const OPENRAFT_CAUSES: [&str; 2] = [
    "openraft::core::raft_core",
    "openraft::replication::stream_state",
];

/// This module warns about single messages. A published warning could cause the next one.
const DEAD_LETTER_CYCLES: &str = "leveret_node::queues::dead_letter::cycles";

/// The lines of one output. A line must pass the levels of both its output and its category, as far
/// as they are given. Without either, the level is `info`.
#[derive(Clone, Default)]
pub(super) struct Selection {
    pub output_level: Option<LogLevel>,
    pub default_level: Option<LogLevel>,
    pub category_levels: Named<LogLevel>,
    /// The categories that go elsewhere.
    pub excluded: Vec<&'static str>,
    /// The output publishes its lines, so the debug lines of replication would feed themselves.
    pub is_published: bool,
}

impl Selection {
    /// `forced` replaces all configured levels.
    pub fn targets(&self, forced: Option<LogLevel>) -> Targets {
        let level_of = |category: &'static str| {
            let own = self
                .category_levels
                .get(category)
                .copied()
                .or(self.default_level);
            let level = level_filter(
                forced
                    .or(own.max(self.output_level))
                    .unwrap_or(LogLevel::Info),
            );
            match category {
                _ if self.excluded.contains(&category) => LevelFilter::OFF,
                "queue" | "ra" if self.is_published => level.min(LevelFilter::INFO),
                _ => level,
            }
        };
        let mut targets = Targets::new().with_default(level_of(DEFAULT));
        for (category, modules) in MODULES {
            targets.extend(modules.iter().map(|module| (*module, level_of(category))));
        }
        if self.is_published {
            targets = targets.with_target(DEAD_LETTER_CYCLES, LevelFilter::OFF);
        }
        // h2 logs each frame of each call to etcd.
        targets = targets.with_target("h2", LevelFilter::OFF);
        // openraft logs every step, so it is limited to the causes, or to info at debug level.
        match level_of("ra") {
            LevelFilter::DEBUG => targets.with_target("openraft", LevelFilter::INFO),
            level => targets
                .with_target("openraft", LevelFilter::OFF)
                .with_targets(
                    OPENRAFT_CAUSES.map(|module| (module, level.min(LevelFilter::ERROR))),
                ),
        }
    }
}

fn level_filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        // RabbitMQ's `notice` has no equivalent in `tracing`, and means that an operator should
        // look.
        LogLevel::Notice | LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Error | LogLevel::Critical | LogLevel::Alert | LogLevel::Emergency => {
            LevelFilter::ERROR
        }
        LogLevel::None => LevelFilter::OFF,
    }
}
