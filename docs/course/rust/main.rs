//! The programs of the course. Each lesson is a module, and `client` has the steps that they share.

mod calls;
mod client;
mod events;
mod failover;
mod retries;
mod tasks;

use std::process::ExitCode;

use client::{Result, with_channel};

const USAGE: &str = "Usage: course tasks send TASK... | tasks work
       course events publish KEY TEXT | events subscribe PATTERN
       course calls serve | calls call TEXT
       course retries work
       course failover count | failover receive";

async fn run(words: &[&str]) -> Result {
    match words {
        ["failover", "count"] => failover::count().await,
        ["failover", "receive"] => failover::receive().await,
        _ => {
            with_channel(5672, async |channel| match words {
                ["tasks", "send", names @ ..] => tasks::send(channel, names).await,
                ["tasks", "work"] => tasks::work(channel).await,
                ["events", "publish", key, text] => events::publish(channel, key, text).await,
                ["events", "subscribe", pattern] => events::subscribe(channel, pattern).await,
                ["calls", "serve"] => calls::serve(channel).await,
                ["calls", "call", text] => calls::call(channel, text).await,
                ["retries", "work"] => retries::work(channel).await,
                _ => Err(USAGE.into()),
            })
            .await
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match run(&words).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
