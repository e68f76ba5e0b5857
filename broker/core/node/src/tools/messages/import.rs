//! Imports JSON Lines into a queue. A request with a bad line imports nothing.

use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::{NotText, decode_text};
use leveret_topology::{QueueInfo, Refusal};
use serde::Deserialize;
use serde_json::json;

use super::limits::{LimitCheck, Load};
use super::publish::{Destination, Publisher, Routed};
use super::{Caller, Messages, Result};
use crate::queues::search::{Content, State};

/// The limit on the messages of one request.
const MESSAGES_MAX: usize = 100_000;
/// The bytes of a content header frame besides the properties.
const HEADER_FRAME_BYTES: usize = 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Import {
    lines: String,
    /// The number of the first line in its file.
    first_line: Option<u32>,
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    allow_drops: bool,
    /// The `planned` of the dry run of the file's earlier lines.
    #[serde(default)]
    planned: Load,
}

impl Messages {
    pub(super) fn import(
        &self,
        caller: &Caller,
        queue: &Arc<QueueInfo>,
        import: &Import,
    ) -> Result {
        let destination = Destination::Queue(queue.name.to_string());
        let publisher = Publisher {
            receipts: None,
            tools: self,
            caller,
            source: queue,
            destination: &destination,
            is_move: false,
            allows_drops: import.allow_drops,
        };
        publisher.check_destination()?;
        let mut limits = LimitCheck::new(self);
        if !import.allow_drops && import.dry_run {
            limits.add(queue, import.planned)?;
        }
        let (mut numbers, mut contents) = (Vec::new(), Vec::new());
        for (number, line) in
            (u64::from(import.first_line.unwrap_or(1))..).zip(import.lines.lines())
        {
            // Each line is decoded, because concatenated files have several byte order marks.
            let line = decode_text(line.as_bytes())
                .map_err(|_| Refusal::precondition(NotText { line: number }.to_string()))?;
            if line.trim().is_empty() {
                continue;
            }
            if contents.len() == MESSAGES_MAX {
                return Err(Refusal::precondition(format!(
                    "one request may import at most {MESSAGES_MAX} messages"
                )));
            }
            let checked = self
                .check_line(&publisher, &line)
                .and_then(|(content, routed)| {
                    if !import.allow_drops {
                        limits.add_copy(&routed, content.body.len() as u32)?;
                    }
                    Ok(content)
                });
            contents.push(checked.map_err(|it| {
                Refusal::new(it.reply_code, format!("line {number}: {}", it.text))
            })?);
            numbers.push(number);
        }
        if import.dry_run {
            // The import itself is recorded, and so is a refusal.
            leveret_audit::recorded_elsewhere();
            let mut reply = json!({"messages": contents.len()});
            if let Some(planned) = limits.planned(queue) {
                reply["planned"] = json!(planned);
            }
            return Ok(reply);
        }
        let mut stored = Vec::new();
        let contents = Vec::from_iter(contents.iter().map(|content| (content, State::Ready)));
        let result = publisher.publish(&contents, &mut stored);
        leveret_audit::note(&format!("messages={}", stored.len()));
        result.map_err(|it| {
            let missing = (0..)
                .zip(&numbers)
                .find(|(at, _)| stored.get(*at) != Some(at));
            let (at, number) = missing.unwrap_or((0, &0));
            let later = stored.len() - at;
            // The CLI parses this text into `FailureCause::PartialImport`.
            Refusal::new(
                it.reply_code,
                format!(
                    "line {number}: {}. The earlier lines and {later} later ones are imported",
                    it.text
                ),
            )
        })?;
        Ok(json!({"messages": stored.len()}))
    }

    /// Refuses a message that a client could not publish.
    fn check_line(&self, publisher: &Publisher<'_>, line: &str) -> Result<(Content, Routed)> {
        let message = leveret_lines::decode(line, &publisher.source.name);
        let message = message.map_err(Refusal::precondition)?;
        let content = Content {
            exchange: message.exchange.into(),
            routing_key: message.routing_key.into(),
            properties: message.properties.into(),
            body: message.body.into(),
        };
        let (body_max, frame_max) = (
            self.queues.message_bytes_max(),
            self.base.current_config().limits.frame_max,
        );
        if content.body.len() as u64 > body_max {
            return Err(Refusal::precondition(format!(
                "the payload exceeds max_message_size, {body_max} bytes"
            )));
        }
        let plain = PropertiesRef::new(&content.properties).without_original();
        // Nothing validates an original, which can name any user.
        if plain.is_some() && !publisher.caller.may_impersonate {
            return Err(Refusal::access(
                "only an administrator or impersonator may import the field 'original'",
            ));
        }
        let properties = plain.as_deref().unwrap_or(&content.properties);
        if frame_max > 0 && properties.len() + HEADER_FRAME_BYTES > frame_max as usize {
            return Err(Refusal::precondition(format!(
                "the properties exceed frame_max, {frame_max} bytes"
            )));
        }
        let routed = publisher.route(&content, State::Ready)?;
        Ok((content, routed))
    }
}
