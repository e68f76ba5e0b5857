//! `amqp10`: durable messages through AMQP 1.0, with one publisher and one consumer for each queue.

mod client;

use std::thread::ScopedJoinHandle;

use leveret_amqp10_codec::Value::{self, Bool, Encoded, Null};
use leveret_amqp10_codec::descriptor::{ACCEPTED, DISPOSITION, HEADER, PROPERTIES, TRANSFER};
use leveret_amqp10_codec::encode::{self, composite};
use serde::Serialize;

use crate::clock::{now_ns, seconds};
use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::scenario::Common;
use crate::stop;
use crate::uri::Uri;
use client::{Client, Role, manage};

/// A body ends with the message's number. This bit marks a publisher's last message.
const LAST: u64 = 1 << 63;

#[derive(Debug, Serialize)]
struct Plan {
    size: u64,
    window: u64,
    credit: u64,
    time_s: f64,
    messages: u64,
    properties: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    scenario: &'static str,
    plan: Plan,
    accepted: u64,
    received: u64,
    /// Messages whose number did not follow that of the one before.
    out_of_order: u64,
    /// Messages a second, from the first publish to the last delivery.
    rate: f64,
    broker_cpu_s_per_million: f64,
}

/// Returns the number of messages, all of which the broker has accepted.
fn publish(mut client: Client, plan: &Plan) -> Result<u64> {
    let mut message = composite(HEADER, &[Bool(true)]);
    if plan.properties {
        encode::put_composite(
            &mut message,
            PROPERTIES,
            &["message-id".into(), Null, Null, "subject".into()],
        );
    }
    encode::put_data_prefix(&mut message, plan.size as usize);
    message.resize(message.len() + plan.size as usize, b'x');
    let (number_at, start) = (message.len() - size_of::<u64>(), now_ns());
    let (mut sent, mut accepted, mut is_done) = (0_u64, 0, false);
    while !is_done || accepted < sent {
        let is_late =
            stop::asked() || plan.messages == 0 && seconds(now_ns() - start) >= plan.time_s;
        while !is_done && sent - accepted < plan.window && client.may_send() {
            sent += 1;
            is_done = is_late || sent == plan.messages;
            message[number_at..]
                .copy_from_slice(&(if is_done { sent | LAST } else { sent }).to_be_bytes());
            client.send(&message, false);
        }
        client.exchange(|frame| {
            if frame.code == Some(DISPOSITION) {
                let [_, first, last, _, state] = frame.performative.fields()?;
                if !matches!(state.composite(), Some((ACCEPTED, _))) {
                    return Err(Error::Failed("the broker did not accept a message".into()));
                }
                let first: u32 = first.number()?;
                accepted += u64::from(last.number_or(first)?.wrapping_sub(first)) + 1;
            }
            Ok(())
        })?;
    }
    client.close().map(|()| accepted)
}

/// Returns the numbers of all messages, and of those out of order.
fn consume(mut client: Client, plan: &Plan) -> Result<(u64, u64)> {
    let (mut received, mut out_of_order, mut previous, mut renew_at) = (0, 0, 0, 0);
    while previous & LAST == 0 {
        if received >= renew_at {
            client.grant(plan.credit as u32);
            renew_at = received + plan.credit.div_ceil(2);
        }
        let mut ids = None;
        client.exchange(|frame| {
            if frame.code == Some(TRANSFER) {
                let [_, id] = frame.performative.fields()?;
                ids.get_or_insert((id.number()?, 0)).1 = id.number()?;
                let number = frame
                    .payload
                    .last_chunk()
                    .map_or(0, |it| u64::from_be_bytes(*it));
                out_of_order += u64::from(number & !LAST != (previous & !LAST) + 1);
                (previous, received) = (number, received + 1);
            }
            Ok(())
        })?;
        if let Some((first, last)) = ids {
            client.accept(first, last);
        }
    }
    client.close().map(|()| (received, out_of_order))
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn measure(plan: Plan, uris: &[Uri], addresses: &[String], common: &Common) -> Result<Report> {
    let mut pairs = Vec::new();
    for (at, address) in addresses.iter().enumerate() {
        let attach = |role: Role| {
            let mut client = Client::open(&uris[(2 * at + role as usize) % uris.len()])?;
            client.attach(role, address).map(|()| client)
        };
        pairs.push((attach(Role::Sender)?, attach(Role::Receiver)?));
    }
    let (cpu, start) = (common.broker.cpu(), now_ns());
    let (accepted, received, out_of_order) = std::thread::scope(|scope| {
        let plan = &plan;
        let spawn = |(sender, receiver)| {
            (
                scope.spawn(move || publish(sender, plan)),
                scope.spawn(move || consume(receiver, plan)),
            )
        };
        let mut sums = (0, 0, 0);
        for (publisher, consumer) in Vec::from_iter(pairs.into_iter().map(spawn)) {
            let (accepted, (received, out_of_order)) = (join(publisher)?, join(consumer)?);
            sums = (sums.0 + accepted, sums.1 + received, sums.2 + out_of_order);
        }
        Ok::<_, Error>(sums)
    })?;
    Ok(Report {
        scenario: "amqp10",
        plan,
        accepted,
        received,
        out_of_order,
        rate: received as f64 / seconds(now_ns() - start),
        broker_cpu_s_per_million: common.broker.cpu().since(cpu).total_s() * 1e6 / received as f64,
    })
}

/// Takes its flags and runs; false if a message was lost, repeated or reordered.
pub fn amqp10(mut flags: Flags) -> Result<bool> {
    let uris = Uri::parse_list(
        flags
            .text("uri")?
            .as_deref()
            .unwrap_or("amqp://guest:guest@127.0.0.1:5672"),
    )?;
    let plan = Plan {
        size: flags.count("size", 1024)?,
        window: flags.count("confirm-window", 1000)?,
        credit: flags.count("credit", 1000)?,
        time_s: flags.seconds("time", 10.0)?,
        messages: flags.count("messages", 0)?,
        properties: flags.switch("properties"),
    };
    let (queues, kind, existing) = (
        flags.count("queues", 1)?,
        flags.text("queue-type")?,
        flags.all("address")?,
    );
    let common = Common::take(&mut flags, &uris)?;
    flags.finish()?;
    let are_counts = [plan.window, plan.credit, queues]
        .iter()
        .all(|it| (1..=1_000_000).contains(it));
    if !(8..=120 << 10).contains(&plan.size) || !are_counts {
        return Err(Error::Usage(
            "--size is from 8 to 120Ki; --confirm-window, --credit and --queues are from 1 to 1M"
                .into(),
        ));
    }
    let own = (0..queues).filter(|_| existing.is_empty());
    let own = Vec::from_iter(own.map(|_| format!("/queues/bench-{:x}", fastrand::u64(..))));
    let arguments = encode::map(
        kind.as_deref()
            .map(|it| ("x-queue-type".into(), Value::from(it))),
    );
    let queue = encode::map([
        ("durable".into(), Bool(true)),
        ("arguments".into(), Encoded(&arguments)),
    ]);
    let for_each = |method, body| {
        own.iter()
            .try_for_each(|path| manage(&uris[0], method, path, body))
    };
    for_each("PUT", Encoded(&queue))?;
    let report = measure(plan, &uris, &[&own[..], &existing].concat(), &common);
    let deleted = for_each("DELETE", Null);
    let report = report?;
    let is_clean = report.accepted == report.received && report.out_of_order == 0;
    common.write(&report)?;
    println!("rate             {:.0} msg/s", report.rate);
    println!(
        "broker CPU       {:.2} s/million",
        report.broker_cpu_s_per_million
    );
    let Report {
        accepted,
        received,
        out_of_order,
        ..
    } = report;
    let verdict = if is_clean { "CLEAN" } else { "FAULTY" };
    println!(
        "integrity        {verdict}: {accepted} accepted, {received} received, {out_of_order} out of order"
    );
    deleted.map(|()| is_clean)
}
