//! The command line of `simulate`.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::{Command, arg, value_parser};
use tracing::level_filters::LevelFilter;

use crate::faults::Kind;
use crate::table;
use crate::workload::features::Feature;

/// Set by `build.rs`.
const IS_OPTIMISED: bool = option_env!("IS_OPTIMISED").is_some();
/// The default limit on a seed's processor time. Optimised seeds take about 2 s, and rarely 40 s.
const SEED_CPU_SECONDS: u64 = if IS_OPTIMISED { 600 } else { 3600 };

pub(crate) struct Options {
    pub(crate) seeds: RangeInclusive<u64>,
    pub(crate) jobs: usize,
    pub(crate) cpu_minutes: Option<u64>,
    pub(crate) seed_cpu_seconds: u64,
    /// Limits the faults that a seed draws to these.
    pub(crate) faults: Option<Vec<Kind>>,
    /// Each seed uses these often, beside those that it draws.
    pub(crate) features: Vec<Feature>,
    /// Each seed only forms a cluster by peer discovery.
    pub(crate) formation: bool,
    /// Each seed is a run of the table of states, operations and handovers.
    pub(crate) table: bool,
    /// Limits the table to one cell, state or operation.
    pub(crate) cell: Option<String>,
    pub(crate) trace: bool,
    pub(crate) log: LevelFilter,
    pub(crate) twice: bool,
    pub(crate) fail_fast: bool,
    pub(crate) coverage: bool,
    pub(crate) require_coverage: bool,
    /// Count the work of the loads that have budgets. The file has the counters of Valgrind.
    pub(crate) budgets: Option<PathBuf>,
    /// Run this seed in this process.
    pub(crate) child: Option<u64>,
}

impl Options {
    pub(crate) fn parse() -> Options {
        let args = [
            arg!([seeds] "A seed, FIRST..LAST (both included), or FIRST..")
                .value_parser(seeds)
                .required_unless_present("table"),
            arg!(--jobs <COUNT> "Seeds that run at once [default: one for each core]")
                .value_parser(value_parser!(u16).range(1..)),
            arg!(--"cpu-minutes" <MINUTES> "Start no seed after this much processor time")
                .value_parser(value_parser!(u64)),
            arg!(--"seed-cpu-seconds" <SECONDS> "Fail a seed that takes this much processor time")
                .value_parser(value_parser!(u64)),
            arg!(--faults <LIST> "Inject only these of a seed's faults, or `none`")
                .value_parser(faults),
            arg!(--features <LIST> "Use these features often in every seed").value_parser(features),
            arg!(--formation "Make every seed a run of peer discovery"),
            arg!(--table "Run the table of states and operations; a seed picks nodes and handover"),
            arg!(--cell <NAME> "Run only this cell, state or operation, such as purge.unacked")
                .value_parser(table::parse_selection)
                .requires("table"),
            arg!(--trace "Print the faults, operations and actions of clients"),
            arg!(--log <LEVEL> "Print the nodes' logs: error, warn, info, debug or trace")
                .value_parser(value_parser!(LevelFilter)),
            arg!(--twice "Run each seed twice, and fail if its traces differ"),
            arg!(--"fail-fast" "Start no seed after a failure"),
            arg!(--coverage "Print how often each feature, fault and branch was reached"),
            arg!(--"require-coverage" "Also fail if one was never reached"),
            arg!(--budgets <COUNTERS>)
                .value_parser(value_parser!(PathBuf))
                .hide(true),
            arg!(--child <SEED>)
                .value_parser(value_parser!(u64))
                .hide(true),
        ];
        let mut matches = Command::new("simulate")
            .about("Runs real Leveret nodes under simulated faults, from seeds")
            .args(args)
            .get_matches();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Options {
            seeds: matches.remove_one("seeds").unwrap_or(1..=table::runs()),
            jobs: matches.remove_one::<u16>("jobs").map_or(cores, usize::from),
            cpu_minutes: matches.remove_one("cpu-minutes"),
            seed_cpu_seconds: matches
                .remove_one("seed-cpu-seconds")
                .unwrap_or(SEED_CPU_SECONDS),
            faults: matches.remove_one("faults"),
            features: matches.remove_one("features").unwrap_or_default(),
            formation: matches.get_flag("formation"),
            table: matches.get_flag("table"),
            cell: matches.remove_one("cell"),
            trace: matches.get_flag("trace"),
            log: matches.remove_one("log").unwrap_or(LevelFilter::OFF),
            twice: matches.get_flag("twice"),
            fail_fast: matches.get_flag("fail-fast"),
            coverage: matches.get_flag("coverage"),
            require_coverage: matches.get_flag("require-coverage"),
            budgets: matches.remove_one("budgets"),
            child: matches.remove_one("child"),
        }
    }

    /// The command that runs `seed` again and prints what happens.
    pub(crate) fn replay_command(&self, seed: u64) -> String {
        // Another profile can change a run.
        let profile = if !IS_OPTIMISED {
            "dev"
        } else if cfg!(debug_assertions) {
            "simulation"
        } else {
            "release"
        };
        let faults = match self.faults.as_deref() {
            None => String::new(),
            Some([]) => " --faults none".to_owned(),
            Some(kinds) => format!(" --faults {}", names(kinds)),
        };
        let features = match &self.features[..] {
            [] => String::new(),
            listed => format!(" --features {}", feature_names(listed)),
        };
        let kind = match &self.cell {
            Some(cell) => format!(" --table --cell {cell}"),
            None if self.table => " --table".to_owned(),
            None if self.formation => " --formation".to_owned(),
            None => String::new(),
        };
        format!(
            "cargo run --profile {profile} -p leveret-simulation -- {seed}{faults}{features}{kind} --trace --log info"
        )
    }
}

fn seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let number = |text: &str| text.parse().map_err(|_| format!("`{text}` is not a seed"));
    let seeds = match text.split_once("..") {
        None => number(text)?..=number(text)?,
        Some((first, "")) => number(first)?..=u64::MAX,
        Some((first, last)) => number(first)?..=number(last)?,
    };
    if seeds.is_empty() {
        Err("the range is empty".to_owned())
    } else {
        Ok(seeds)
    }
}

fn names(kinds: &[Kind]) -> String {
    let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
    names.join(",")
}

fn faults(text: &str) -> Result<Vec<Kind>, String> {
    let kind = |name: &str| {
        let kind = Kind::ALL.into_iter().find(|kind| kind.name() == name);
        kind.ok_or_else(|| format!("the faults are {}", names(&Kind::ALL)))
    };
    let listed = text.split(',').filter(|name| *name != "none");
    listed.map(kind).collect()
}

fn feature_names(features: &[Feature]) -> String {
    Vec::from_iter(features.iter().map(|it| format!("{it:?}"))).join(",")
}

fn features(text: &str) -> Result<Vec<Feature>, String> {
    let feature = |name: &str| {
        let found = Feature::ALL.iter().find(|it| format!("{it:?}") == name);
        let unknown = || format!("the features are {}", feature_names(Feature::ALL));
        found.copied().ok_or_else(unknown)
    };
    text.split(',').map(feature).collect()
}
