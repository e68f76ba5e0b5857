//! `leveret-bench soak`: a seeded mix of heavy loads beside one well-behaved client, and a verdict.

mod bystander;
mod episodes;
mod http;
mod link;
mod probe;
mod report;
mod verdict;
mod watch;

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::stop;
use crate::uri::Uri;
use episodes::Actor;
use http::Http;
use verdict::{Limits, Outcome};
use watch::Watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// What the actors and the sampler share.
struct Soak {
    uris: Vec<Uri>,
    /// The management API; without it the mix has no listings and no policy changes.
    http: Option<Http>,
    prefix: String,
    /// Parts of the names of the episodes to play, separated by commas; empty for all.
    only: String,
    /// Messages per second of each actor.
    rate: u64,
    /// The most messages of one episode.
    backlog: u64,
    /// The longest time for which an episode leaves its backlog waiting.
    hold: Duration,
    is_over: AtomicBool,
    /// An upper estimate of the stored bytes. A message in several queues counts once.
    live_bytes: AtomicU64,
    confirmed: AtomicU64,
    /// The well-behaved client's longest wait since the last sample.
    longest_wait_us: AtomicU64,
    /// The longest stall of the machine since the last sample.
    longest_stall_us: AtomicU64,
    faults: Mutex<Vec<String>>,
}

impl Soak {
    fn is_over(&self) -> bool {
        self.is_over.load(Relaxed) || stop::asked()
    }

    /// Records a lost message or a failed operation.
    fn fault(&self, text: String) {
        const FAULTS_MAX: usize = 100;
        eprintln!("fault: {text}");
        if let Ok(mut faults) = self.faults.lock()
            && faults.len() < FAULTS_MAX
        {
            faults.push(text);
        }
    }
}

/// Runs the subcommand. Returns whether the broker passed.
pub(crate) fn soak(mut flags: Flags) -> Result<bool> {
    let uris = Uri::parse_list(&flags.text("uri")?.unwrap_or_else(|| "amqp://".into()))?;
    let login = uris
        .first()
        .ok_or_else(|| Error::Usage("--uri is empty".into()))?;
    let http = flags
        .text("http")?
        .map(|address| Http::new(&address, login));
    let metrics = flags
        .text("metrics")?
        .map(|address| Http::new(&address, login));
    let data_dirs = flags
        .all("data-dir")?
        .into_iter()
        .map(PathBuf::from)
        .collect();
    let probe = flags
        .text("probe-dir")?
        .map(|dir| tempfile::tempfile_in(&dir).context(format!("creating a file in {dir}")))
        .transpose()?;
    let seconds = flags.seconds("time", 60.0)?;
    let (seed, actors) = (flags.count("seed", 1)?, flags.count("actors", 4)?);
    if !(1..=64).contains(&actors) {
        return Err(Error::Usage("--actors: 1 to 64".into()));
    }
    let limits = Limits::take(&mut flags)?;
    let out = flags.text("out")?.map(PathBuf::from);
    let about = flags.text("about")?.unwrap_or_default();
    let soak = Soak {
        prefix: flags.text("prefix")?.unwrap_or_else(|| "soak".into()),
        only: flags.text("only")?.unwrap_or_default(),
        rate: (flags.count("rate", 40_000)? / actors).max(1),
        backlog: flags.count("backlog", 300_000)?.clamp(1000, 100_000_000),
        hold: Duration::from_secs_f64((seconds / 20.0).min(60.0)),
        uris,
        http,
        is_over: AtomicBool::new(false),
        live_bytes: AtomicU64::new(0),
        confirmed: AtomicU64::new(0),
        longest_wait_us: AtomicU64::new(0),
        longest_stall_us: AtomicU64::new(0),
        faults: Mutex::default(),
    };
    flags.finish()?;
    episodes::check_selection(&soak)?;

    let mut watch = Watch::new(&soak, data_dirs, metrics)?;
    let mut outcome = Outcome::new(watch.sample());
    let actors_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let soak = &soak;
        scope.spawn(|| bystander::run(soak, &actors_done));
        if let Some(file) = &probe {
            scope.spawn(|| {
                if let Err(error) = probe::run(file, &soak.longest_stall_us, &actors_done) {
                    soak.fault(format!("the probe of the disk: {error}"));
                }
            });
        }
        let spawn = |number| scope.spawn(move || Actor::new(soak, seed, number).run());
        let running: Vec<_> = (0..actors).map(spawn).collect();
        let began = Instant::now();
        while running.iter().any(|actor| !actor.is_finished()) {
            thread::sleep(SAMPLE_INTERVAL);
            soak.is_over
                .store(began.elapsed().as_secs_f64() >= seconds, Relaxed);
            outcome.under_load.push(watch.sample());
        }
        actors_done.store(true, Relaxed);
        for actor in running {
            match actor.join() {
                Ok(names) => names
                    .into_iter()
                    .for_each(|name| *outcome.episodes.entry(name).or_default() += 1),
                Err(_) => soak.fault("an actor of the generator panicked".into()),
            }
        }
    });
    let deleted = Instant::now();
    while deleted.elapsed() < verdict::RECOVERY_TIMEOUT
        && !outcome.has_recovered(&limits)
        && !stop::asked()
    {
        thread::sleep(SAMPLE_INTERVAL);
        outcome.afterwards.push(watch.sample());
    }
    outcome.confirmed = soak.confirmed.load(Relaxed);
    outcome.faults = soak
        .faults
        .lock()
        .map(|faults| faults.clone())
        .unwrap_or_default();

    let judgements = outcome.judge(&limits);
    let heading = format!(
        "{}, {} node(s), seed {seed}. {about}",
        watch.server,
        soak.uris.len()
    );
    let text = report::text(heading.trim_end(), &outcome, &judgements, limits.wait_us);
    print!("{text}");
    if let Some(out) = out {
        report::write(&out, text, &outcome)?;
    }
    Ok(judgements
        .iter()
        .all(|judgement| judgement.passed != Some(false)))
}
