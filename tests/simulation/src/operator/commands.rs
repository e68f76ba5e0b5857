//! Sends control commands to the real handlers of a node.

use std::time::Duration;

use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Answer, Failure, Output, Reply, Request, VERSION, exit};
use serde_json::Value;

use crate::logs::CANCELLED_MOVE;
use crate::trace::has_reached;
use crate::world::{NodeIndex, World};

/// The default timeout of `leveret ctl`.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Runs a request in the node's process. After `limit`, the node goes on without a client.
pub(super) async fn send(
    world: &World,
    node: NodeIndex,
    request: Request,
    limit: Duration,
) -> Result<Reply, Failure> {
    let unreachable = || Failure::new(exit::UNAVAILABLE, "the node is not running");
    let control = world.control(node).ok_or_else(unreachable)?;
    let reply = world.run_in(node, async move { control.call(request).await });
    match tokio::time::timeout(limit, reply).await {
        Ok(reply) => reply.ok_or_else(unreachable),
        Err(_) => Err(Failure::new(exit::TEMPORARY, "the command timed out")),
    }
}

/// Parses a command line that starts with the command. A switch without a value comes last.
fn parse(words: &[&str]) -> Request {
    let mut words = words.iter().map(|word| (*word).to_owned());
    let mut request = Request {
        v: VERSION,
        verb: words.next().expect("a command"),
        ..Request::default()
    };
    while let Some(word) = words.next() {
        match word
            .strip_prefix("--")
            .or((word == "-p").then_some("vhost"))
        {
            Some(name) => {
                let value = words.next().unwrap_or_else(|| "true".to_owned());
                request.options.insert(name.to_owned(), value);
            }
            None => request.args.push(word),
        }
    }
    request
}

/// Runs `leveret ctl` on a node. Returns the output, without table headers, or the error's text.
pub(crate) async fn ctl(world: &World, node: NodeIndex, words: &[&str]) -> Result<String, String> {
    let (request, line) = (parse(words), words.join(" "));
    let format = request.option("formatter").and_then(Format::from_name);
    let style = Style {
        format: format.unwrap_or(Format::Table),
        headers: false,
        line_when_empty: false,
        node: &world.name(node),
    };
    world.note(format_args!("ctl n{node}: {line}"));
    match send(world, node, request, TIMEOUT)
        .await
        .map(|reply| reply.result)
    {
        Ok(Answer::Ok(output)) => {
            world.note(format_args!("ctl n{node}: {} succeeded", words[0]));
            Ok(render(&output, style))
        }
        Ok(Answer::Error(failure)) | Err(failure) => {
            let text = failure.text.replace('\n', " ");
            world.note(format_args!("ctl n{node}: {} failed: {text}", words[0]));
            Err(text)
        }
    }
}

/// The token of a command's dry run.
pub(crate) async fn plan_of(
    world: &World,
    node: NodeIndex,
    words: &[&str],
) -> Result<String, String> {
    let text = ctl(world, node, &[&["dry_run"], words].concat()).await?;
    let (_, token) = text.rsplit_once("--plan ").expect("a token");
    Ok(token.trim_end().to_owned())
}

/// The JSON of a check, whether it passes or fails. It is null without an answer.
pub(super) async fn report(world: &World, node: NodeIndex, words: &[&str]) -> Value {
    let reply = send(world, node, parse(words), TIMEOUT).await;
    match reply.map(|reply| reply.result) {
        Ok(Answer::Ok(Output::Report { value, .. })) => value,
        Ok(Answer::Error(failure)) => serde_json::json!(failure.value),
        _ => Value::Null,
    }
}

/// Runs `check_mirrors`. After a cancelled move it is enough that the existing replicas are equal,
/// because a node that had an alarm gets no replica for 300 s.
pub(crate) async fn check_mirrors(
    world: &World,
    node: NodeIndex,
    timeout_s: &str,
) -> Result<String, String> {
    match ctl(world, node, &["check_mirrors", "--timeout", timeout_s]).await {
        Err(error) if error.contains("Replicas are missing") && has_reached(CANCELLED_MOVE) => {
            Ok(error)
        }
        result => result,
    }
}

/// Sends one request of `leveret messages` about a queue, and returns the JSON of its reply.
pub(crate) async fn message_tool(
    world: &World,
    node: NodeIndex,
    queue: (&str, &str),
    operation: &str,
    data: Value,
) -> Result<Value, String> {
    message_tool_with(world, node, queue, operation, data, &[]).await
}

/// Like [`message_tool`], with further switches.
pub(crate) async fn message_tool_with(
    world: &World,
    node: NodeIndex,
    (vhost, queue): (&str, &str),
    operation: &str,
    data: Value,
    switches: &[&str],
) -> Result<Value, String> {
    let data = data.to_string();
    let words = [
        "messages_write",
        queue,
        operation,
        "-p",
        vhost,
        "--data",
        &data,
    ];
    let request = parse(&[&words, switches].concat());
    let result = match send(world, node, request, TIMEOUT)
        .await
        .map(|reply| reply.result)
    {
        Ok(Answer::Ok(Output::Report { value, .. })) => Ok(value),
        Ok(Answer::Ok(other)) => panic!("not a report: {other:?}"),
        Ok(Answer::Error(failure)) | Err(failure) => Err(failure.text.replace('\n', " ")),
    };
    let outcome = result
        .as_ref()
        .map(|it| (it["done"].as_u64(), it["error"].as_str()));
    world.note(format_args!(
        "messages n{node}: {operation} {queue} {data:.150}: {outcome:?}"
    ));
    result
}
