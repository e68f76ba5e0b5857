//! Migration from RabbitMQ: first the definitions, then the messages, one queue at a time.
//!
//! Definitions move over the HTTP APIs and messages over AMQP. A message is acked at the source
//! only after the destination confirms it, so none is lost. An interrupted migration resumes from
//! its state file; messages that were in flight are sent again and marked. Everything runs on one
//! thread, with two connections at a time. [`run_live`] bridges the brokers while clients move.

#![forbid(unsafe_code)]

mod address;
mod default_passwords;
mod definitions;
mod dry_run;
mod error;
mod headers;
mod http;
mod leftovers;
mod limits;
mod live;
mod mover;
mod pair;
mod progress;
mod queues;
mod state;
mod streams;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;

use leveret_topology::Compatibility;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

pub use address::Address;

use definitions::Definitions;
use dry_run::DryRun;
use http::Http;
use leftovers::Survey;
use mover::{Mover, Outcome};
use progress::Progress;
use queues::Queue;
use state::State;
use streams::Streams;

/// Limit on the passes over all queues, so that the migration ends even if clients keep publishing
/// to the source.
const PASSES_MAX: usize = 4;

/// The options of a migration.
#[derive(Debug, Clone)]
pub struct Options {
    /// The source.
    pub from: String,
    /// The destination.
    pub to: String,
    /// Only this virtual host.
    pub vhost: Option<String>,
    /// The file that records the migration's progress.
    pub state: PathBuf,
    /// Only print the plan, and check that both brokers allow it.
    pub dry_run: bool,
    /// Succeed although skipped queues still have messages at the source.
    pub leave_skipped: bool,
    /// Move messages although a length limit at the destination then drops some.
    pub allow_drops: bool,
}

/// Runs a migration and reports on standard output. The exit code is 0 if it is complete.
///
/// # Errors
/// The migration could not start or continue. It is safe to run again.
pub fn run(options: &Options) -> Result<ExitCode, String> {
    block_on(migrate(options))
}

/// Bridges the two brokers until SIGINT or SIGTERM. With `finish`, it bridges until the source has
/// no clients, moves the backlogs and removes the objects that the bridge created.
///
/// # Errors
/// The bridge could not start or finish. It is safe to run again.
pub fn run_live(options: &Options, finish: bool) -> Result<ExitCode, String> {
    block_on(run_live_until(options, finish, async {
        let listen = |kind| signal(kind).map_err(|e| format!("cannot handle signals: {e}"));
        let (mut interrupt, mut terminate) = (
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
        );
        tokio::select! {
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        }
    }))
}

/// Like [`run_live`], on the caller's runtime and with `stop` in place of the signals.
///
/// # Errors
/// As [`run_live`], or the error of `stop`.
pub async fn run_live_until(
    options: &Options,
    finish: bool,
    stop: impl Future<Output = Result<(), String>>,
) -> Result<ExitCode, String> {
    LocalSet::new()
        .run_until(live::run(options, finish, pin!(stop)))
        .await
}

fn block_on(work: impl Future<Output = Result<ExitCode, String>>) -> Result<ExitCode, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(work)
}

/// Returns the only virtual host to migrate, if one is named, and the state of earlier runs.
fn open(
    options: &Options,
    from: &Address,
    to: &Address,
) -> Result<(Option<String>, State), String> {
    let vhost = match (&options.vhost, from.vhost()) {
        (Some(one), Some(other)) if one != other => {
            return Err(format!("--vhost is {one:?}, and --from says {other:?}"));
        }
        (Some(vhost), _) => Some(vhost.clone()),
        (None, vhost) => vhost.map(str::to_owned),
    };
    if from.place() == to.place() {
        return Err(format!("--from and --to are both {}", from.place()));
    }
    let place = from.place_of(vhost.as_deref());
    let state = State::open(&options.state, &place, &to.place())?;
    Ok((vhost, state))
}

/// Names the compatibility setting that fits the source, unless the destination has it. Returns
/// whether it has asked for that setting.
async fn advise_compatibility(source: &Http, destination: &Http, dry_run: bool) -> bool {
    /// A later step reports a broker that does not answer.
    const VERSION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
    let mode_of = async |broker: &Http| {
        let overview = broker.get("/overview").await.ok()?;
        Some(Compatibility::of_version(text(
            &overview,
            "rabbitmq_version",
        )))
    };
    let Some(wanted) = mode_of(source).await else {
        return false;
    };
    let found = tokio::time::timeout(VERSION_TIMEOUT, mode_of(destination)).await;
    let found = found.ok().flatten().unwrap_or(Compatibility::RABBITMQ_3);
    let Compatibility { series, name, .. } = wanted;
    if found != wanted {
        println!(
            "The source is RabbitMQ {series}. Set `leveret.compatibility = {name}` on every Leveret node: \
             quorum queues that are created without it have other priorities and delivery limits."
        );
    } else if dry_run && wanted != Compatibility::RABBITMQ_3 {
        println!(
            "The source is RabbitMQ {series}, and the destination has `leveret.compatibility = {name}`."
        );
    }
    found != wanted
}

async fn migrate(options: &Options) -> Result<ExitCode, String> {
    let from = Address::parse(&options.from).map_err(|e| format!("--from: {e}"))?;
    let to = Address::parse(&options.to).map_err(|e| format!("--to: {e}"))?;
    let (vhost, mut state) = open(options, &from, &to)?;
    let source = Http::new(from.clone());
    let destination = Http::new(to.clone());
    let found = queues::list(&source, vhost.as_deref()).await?;
    let (queues, mut skipped): (Vec<Queue>, Vec<Queue>) =
        found.into_iter().partition(|queue| queue.why_not.is_none());
    let mut streams = Streams::take(&source, &destination, &mut skipped).await?;
    let copied = streams.as_ref().map_or(&[][..], |streams| &streams.list);
    let exported =
        Definitions::fetch(&source, &destination, vhost.as_deref(), streams.is_some()).await?;
    print_plan(&exported, &queues, &skipped);
    if !copied.is_empty() {
        println!("Streams: {}, copied with their offsets.", copied.len());
    }
    let lacks_setting = advise_compatibility(&source, &destination, options.dry_run).await;
    if options.dry_run {
        let dry_run = DryRun {
            source: &source,
            destination: &destination,
            vhost: vhost.as_deref(),
            state: &state,
            definitions: &exported,
            streams: streams.as_ref(),
            is_live: false,
            lacks_setting,
            empties_source: true,
            leaves_skipped: options.leave_skipped,
        };
        return Ok(dry_run.run().await);
    }
    // Check that both brokers are reachable before changing anything.
    let amqp_from = source.amqp().await.map_err(|e| format!("--from: {e}"))?;
    let amqp_to = destination.amqp().await.map_err(|e| format!("--to: {e}"))?;
    let may_say_who = destination.may_impersonate().await?;
    if state.definitions_done() {
        println!("The definitions were imported by the run before.");
        import_new(
            exported,
            &[&queues, copied].concat(),
            &destination,
            vhost.as_deref(),
        )
        .await?;
    } else {
        exported.import(&destination, vhost.as_deref()).await?;
        state.set_definitions_done()?;
        println!("The definitions are imported.");
    }
    if let Some(open) = state.open_queue() {
        println!(
            "The run before ended in the middle of queue {open}: up to {} of its messages may come twice, the second one with the header {}.",
            mover::WINDOW,
            headers::AGAIN_HEADER
        );
    }
    let is_copied = BTreeSet::from_iter(copied.iter().map(Queue::to_string));
    if let Some(streams) = &mut streams {
        streams.copy_all().await;
    }
    let progress = Progress::new(queues.iter().map(|queue| queue.messages).sum());
    let mover = Mover::new(
        &source,
        (!options.allow_drops).then_some(&destination),
        amqp_from,
        amqp_to,
        may_say_who,
        progress,
        &mut state,
    );
    let survey = Survey {
        source: &source,
        vhost: vhost.as_deref(),
        covers: &Queue::must_be_empty,
        owes: &|queue| !options.leave_skipped && !is_copied.contains(&queue.to_string()),
    };
    let mut outcome = move_all(mover, &queues, &survey).await?;
    if let Some(streams) = &streams {
        streams.finish(&mut outcome).await;
    }
    Ok(summary(&state, (&queues, &skipped), &outcome))
}

/// Moves the messages of `queues`, and finds those that stay at the source.
///
/// No listing is atomic, so a survey can miss a message that changes its queue or its state. The
/// source counts as empty only if two surveys and the pass between them find nothing.
async fn move_all(
    mut mover: Mover<'_>,
    queues: &[Queue],
    survey: &Survey<'_>,
) -> Result<Outcome, String> {
    let lag = survey.lag(queues).await;
    let (mut busy, mut leftovers) = (Vec::new(), Vec::new());
    move_once(&mut mover, queues).await?;
    for _ in 1..PASSES_MAX {
        tokio::time::sleep(lag).await;
        let before = survey.run().await?;
        busy = move_once(&mut mover, queues).await?;
        leftovers = survey.run().await?;
        if busy.is_empty() && before.is_empty() == leftovers.is_empty() {
            break;
        }
        if busy.is_empty() && leftovers.is_empty() {
            leftovers = before;
        }
    }
    Ok(Outcome {
        busy,
        leftovers,
        ..mover.end()
    })
}

/// Makes one pass over `queues`, and returns those that had messages.
async fn move_once(mover: &mut Mover<'_>, queues: &[Queue]) -> Result<Vec<String>, String> {
    let mut busy = Vec::new();
    for queue in queues {
        if mover.queue(queue).await? > 0 {
            busy.push(queue.to_string());
        }
    }
    mover.disconnect().await;
    Ok(busy)
}

fn print_plan(exported: &Definitions, queues: &[Queue], skipped: &[Queue]) {
    println!("Definitions: {}.", exported.counts());
    for line in exported.remarks() {
        println!("  {line}");
    }
    let messages: u64 = queues.iter().map(|queue| queue.messages).sum();
    println!("Queues: {} with {messages} messages.", queues.len());
    for queue in queues.iter().filter(|queue| queue.consumers > 0) {
        println!("  {queue} is left alone while it has consumers at the source");
    }
    for queue in queues {
        if let Some((_, unacked @ 1..)) = queue.ready_and_unacked {
            println!(
                "  {queue} has {unacked} unacked messages, which stay until their client stops"
            );
        }
    }
    for queue in skipped {
        let why = queue.why_not.unwrap_or_default();
        println!(
            "  {queue} is left out, with {} messages: {why}",
            queue.messages
        );
    }
}

/// Prints the result.
fn summary(state: &State, (queues, skipped): (&[Queue], &[Queue]), outcomes: &Outcome) -> ExitCode {
    println!("\nMessages moved, queue by queue:");
    let mut sum = 0;
    for queue in queues {
        let moved = state.moved(&queue.vhost, &queue.name);
        sum += moved;
        if moved > 0 {
            println!("  {moved:>12}  {queue}");
        }
    }
    println!(
        "  {sum:>12}  in all, of {} queues; {} were left out",
        queues.len(),
        skipped.len()
    );
    if outcomes.again > 0 {
        let header = headers::AGAIN_HEADER;
        println!(
            "{} messages may be here twice; they have the header {header}.",
            outcomes.again
        );
    }
    if outcomes.renamed > 0 {
        println!(
            "{} messages had the header CC, which would have routed them a second time: it is called {} now.",
            outcomes.renamed,
            headers::CC_HEADER
        );
    }
    if outcomes.anonymous > 0 {
        println!(
            "{} messages said which user published them, which only a user with the tag impersonator may pass on: it is in the header {} now.",
            outcomes.anonymous,
            headers::USER_HEADER
        );
    }
    for (queue, messages) in &outcomes.served {
        println!(
            "{queue} has consumers at the source and was left alone, with {messages} ready messages."
        );
    }
    if !outcomes.served.is_empty() {
        println!(
            "Stop these consumers and run the command again, or bridge the brokers with --live."
        );
    }
    for queue in skipped.iter().filter(|queue| queue.messages > 0) {
        let (messages, why) = (queue.messages, queue.why_not.unwrap_or_default());
        live::line(&format!(
            "{queue} was left out, with {messages} messages: {why}."
        ));
    }
    if outcomes.is_complete() {
        println!("Done.");
        return ExitCode::SUCCESS;
    }
    println!("Not all is here:");
    let left: u64 = outcomes.served.values().sum();
    if left > 0 {
        println!("  {left} messages wait for consumers at the source");
    }
    for queue in &outcomes.busy {
        live::line(&format!("  {queue}: messages still come at the source"));
    }
    for leftover in &outcomes.leftovers {
        live::line(&format!("  {}", leftover.text));
    }
    for (queue, why) in &outcomes.failures {
        live::line(&format!("  {queue}: {why}"));
    }
    println!("Call it again with the same --state to go on.");
    ExitCode::FAILURE
}

/// Imports queues created at the source since the definitions were imported, so that their messages
/// have a destination. Existing queues are left unchanged.
async fn import_new(
    exported: Definitions,
    queues: &[Queue],
    destination: &Http,
    vhost: Option<&str>,
) -> Result<(), String> {
    let there = queues::list(destination, None).await?;
    let there: BTreeSet<(&str, &str)> = there.iter().map(Queue::key).collect();
    let vhosts = destination.get("/vhosts?columns=name").await?;
    let vhosts = vhosts.as_array().into_iter().flatten();
    let vhosts: BTreeSet<&str> = vhosts.map(|vhost| text(vhost, "name")).collect();
    // An auto-delete queue may have been imported and since deleted at the destination.
    let is_new = |queue: &&Queue| {
        let is_wanted = queue.messages > 0 || !queue.auto_delete;
        is_wanted && vhosts.contains(&*queue.vhost) && !there.contains(&queue.key())
    };
    // A single-vhost export omits the virtual host.
    let named = |queue: &Queue| match vhost {
        Some(_) => (String::new(), queue.name.clone()),
        None => (queue.vhost.clone(), queue.name.clone()),
    };
    let new: BTreeSet<_> = queues.iter().filter(is_new).map(named).collect();
    if !new.is_empty() {
        exported.only(&new).import(destination, vhost).await?;
        println!("Queues made since then are imported: {}.", new.len());
    }
    Ok(())
}

/// A string field of an object; empty if absent.
fn text<'v>(value: &'v Value, name: &str) -> &'v str {
    value.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// A numeric field of an object; 0 if absent.
fn count(value: &Value, name: &str) -> u64 {
    value.get(name).and_then(Value::as_u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fails_while_the_source_still_receives_messages() {
        let state = State::open("/no/such/file".as_ref(), "old", "new").unwrap();
        for (busy, code) in [
            (vec![], ExitCode::SUCCESS),
            (vec!["q".to_owned()], ExitCode::FAILURE),
        ] {
            let outcome = Outcome {
                busy,
                ..Outcome::default()
            };
            let said = summary(&state, (&[], &[]), &outcome);
            assert_eq!(format!("{said:?}"), format!("{code:?}"));
        }
    }
}
