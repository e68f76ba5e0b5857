//! `mqtt` and `mqtt-sessions`: the rate at QoS 1, and the memory of persistent sessions.

mod link;

use serde_json::json;

use self::link::{Link, PUBACK, PUBLISH_QOS_1, text};
use crate::clock::{now_ns, seconds};
use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::load::bounded;
use crate::parallel::in_parallel;
use crate::scenario::{Common, raise_descriptor_limit};
use crate::stop;
use crate::uri::Uri;

/// Marks the number of a publisher's last message.
const LAST: u64 = 1 << 63;
/// The threads that set sessions up and end them.
const THREADS: usize = 64;

fn take_uris(flags: &mut Flags) -> Result<Vec<Uri>> {
    Uri::of_protocol(flags.text("uri")?, "mqtt", 1883)
}

/// Publishes numbered messages until `is_last` holds, and waits for all acknowledgements.
fn publish(
    link: &mut Link,
    topic: &str,
    size: usize,
    window: u64,
    is_last: impl Fn(u64) -> bool,
) -> Result<()> {
    let (topic, padding) = (text(topic), vec![b'x'; size.saturating_sub(8)]);
    let (mut sent, mut acked, mut has_ended) = (0, 0, false);
    while !has_ended || acked < sent {
        while !has_ended && sent - acked < window {
            sent += 1;
            has_ended = is_last(sent);
            let (id, number) = (
                (sent % 65_535) as u16 + 1,
                if has_ended { sent | LAST } else { sent },
            );
            link.send(
                PUBLISH_QOS_1,
                &[&topic, &id.to_be_bytes(), &number.to_be_bytes(), &padding],
            );
        }
        link.expect(PUBACK)?;
        acked += 1;
    }
    Ok(())
}

/// Returns the number of messages, and of those that did not follow their predecessor.
fn consume(link: &mut Link, topic: &str) -> Result<(u64, u64)> {
    let (mut count, mut faults, mut previous) = (0, 0, 0);
    while previous & LAST == 0 {
        let number = link.receive(topic)?;
        faults += u64::from(number & !LAST != previous + 1);
        (count, previous) = (count + 1, number);
    }
    Ok((count, faults))
}

/// Measures the rate from publishers to subscribers. Returns whether all arrived once and in order.
///
/// # Errors
/// See [`Error`].
pub fn rate(mut flags: Flags) -> Result<bool> {
    let uris = take_uris(&mut flags)?;
    let pairs = bounded(&mut flags, "pairs", 1, 256)?.max(1);
    let size = bounded(&mut flags, "size", 64, 64 << 20)?.max(8);
    let window = bounded(&mut flags, "confirm-window", 1000, 16_384)?.max(1) as u64;
    let messages = flags.count("messages", u64::MAX)?;
    let time_s = flags.seconds(
        "time",
        if messages == u64::MAX {
            10.0
        } else {
            f64::INFINITY
        },
    )?;
    let is_persistent = flags.switch("persistent");
    let common = Common::take(&mut flags, &uris)?;
    flags.finish()?;
    let name = |number: usize| format!("bench{}n{number}", std::process::id());
    // Each even link subscribes to its own name, and the next one publishes there.
    let mut links = in_parallel(0..2 * pairs, |at| {
        let mut link = Link::open(&uris[at % uris.len()], &name(at), !is_persistent)?;
        if at % 2 == 0 {
            link.subscribe(&name(at))?;
        }
        Ok(link)
    })?;
    let (cpu, start) = (common.broker.cpu(), now_ns());
    let is_last = |sent: u64| {
        sent >= messages
            || sent.is_multiple_of(64) && (stop::asked() || seconds(now_ns() - start) >= time_s)
    };
    let counts = in_parallel(links.iter_mut().enumerate(), |(at, link)| match at % 2 {
        0 => consume(link, &name(at)),
        _ => publish(link, &name(at - 1), size, window, is_last).map(|()| (0, 0)),
    })?;
    let (elapsed_s, cpu_s) = (
        seconds(now_ns() - start),
        common.broker.cpu().since(cpu).total_s(),
    );
    for (at, link) in links.into_iter().enumerate() {
        link.close()?;
        Link::open(&uris[0], &name(at), true)?.close()?;
    }
    let (count, faults) = counts
        .iter()
        .fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let (per_s, cpu_us) = (count as f64 / elapsed_s, cpu_s * 1e6 / count as f64);
    let verdict = if faults == 0 { "CLEAN" } else { "FAULTY" };
    println!("rate             {per_s:.0} messages a second, for {elapsed_s:.1} s");
    println!("broker CPU       {cpu_us:.2} µs a message");
    println!("integrity        {verdict}: {count} delivered, {faults} out of sequence");
    common.write(&json!({
        "scenario": "mqtt", "pairs": pairs, "size": size, "window": window,
        "persistent": is_persistent, "messages": count, "per_s": per_s,
        "broker_cpu_us": cpu_us, "out_of_sequence": faults,
    }))?;
    Ok(faults == 0)
}

/// Measures the memory of connected persistent sessions, each with one subscription at QoS 1.
/// Returns whether each session then received a message.
///
/// # Errors
/// See [`Error`].
pub fn sessions(mut flags: Flags) -> Result<bool> {
    let uris = take_uris(&mut flags)?;
    let count = bounded(&mut flags, "sessions", 15_000, 1_000_000)?.max(1);
    let hold_s = flags.seconds("hold", 5.0)?;
    let common = Common::take(&mut flags, &uris)?;
    flags.finish()?;
    if common.broker.pids.is_empty() {
        return Err(Error::Usage(
            "mqtt-sessions needs the broker's process: --broker-pid".into(),
        ));
    }
    raise_descriptor_limit();
    let name = |number: usize| format!("bench{}n{number}", std::process::id());
    let open =
        |number: usize, is_clean| Link::open(&uris[number % uris.len()], &name(number), is_clean);
    stop::sleep(hold_s);
    let (before, start) = (common.broker.memory(), now_ns());
    let shares = in_parallel(0..THREADS, |first| {
        let numbers = (first..count)
            .step_by(THREADS)
            .take_while(|_| !stop::asked());
        let subscribed = |number| {
            let mut link = open(number, false)?;
            link.subscribe(&name(number)).map(|()| (number, link))
        };
        numbers.map(subscribed).collect::<Result<Vec<_>>>()
    })?;
    let (setup_s, opened) = (
        seconds(now_ns() - start),
        shares.iter().map(Vec::len).sum::<usize>(),
    );
    stop::sleep(hold_s);
    let after = common.broker.memory();
    let each_kib = (after.rss_kib as f64 - before.rss_kib as f64) / opened as f64;
    println!("sessions         {opened}, in {setup_s:.1} s");
    println!("each             {each_kib:.1} KiB of resident memory, on all nodes together");
    let checked = in_parallel(shares.into_iter().enumerate(), |(thread, share)| {
        let (mut publisher, mut faults) = (open(count + thread, true)?, 0);
        for (number, mut link) in share {
            publish(&mut publisher, &name(number), 8, 1, |_| true)?;
            faults += consume(&mut link, &name(number))?.1;
            link.close()?;
            open(number, true)?.close()?;
        }
        publisher.close().map(|()| faults)
    })?;
    let faults: u64 = checked.iter().sum();
    let verdict = if faults == 0 { "CLEAN" } else { "FAULTY" };
    println!("integrity        {verdict}: {opened} delivered, {faults} out of sequence");
    common.write(&json!({
        "scenario": "mqtt-sessions", "sessions": opened, "setup_s": setup_s,
        "before": before, "after": after, "rss_kib_each": each_kib, "out_of_sequence": faults,
    }))?;
    Ok(faults == 0)
}
