//! Search, summary and export. Each request does a bounded part, and returns a cursor for the rest.

use std::num::NonZeroU64;
use std::time::Duration;

use leveret_host::Age;
use leveret_topology::{QueueInfo, Refusal};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Messages, Result, show};
use crate::queues::search::{Filter, Mode, Page, Scan, add_group};

/// A request ends after this time, or when its reply has about this size or these items.
const REQUEST_TIME: Duration = Duration::from_secs(3);
pub(super) const REPLY_BYTES: usize = 4 << 20;
pub(super) const ITEMS_MAX: u64 = 1000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Query {
    filter: Filter,
    cursor: Option<String>,
    limit: Option<NonZeroU64>,
    truncate: Option<u32>,
    dry_run: bool,
}

impl Query {
    pub fn limit_or(&self, default: u64) -> u64 {
        self.limit.map_or(default, NonZeroU64::get)
    }

    pub fn truncate(&self) -> u32 {
        self.truncate.unwrap_or(50_000)
    }

    fn scan(&self, queue: &QueueInfo, body_max: u32, limit: u64) -> Result<Scan> {
        let mut scan = Scan {
            limit,
            ..Scan::new(self.filter.clone(), body_max)
        };
        if let Some(cursor) = &self.cursor {
            scan.seqs = match Vec::from_iter(cursor.splitn(3, '-').map(str::parse))[..] {
                [Ok(id), Ok(start), Ok(end)] if id == queue.id.0 => start..end,
                _ => return Err(Refusal::precondition("the cursor is not one of this queue")),
            };
        }
        Ok(scan)
    }
}

impl Messages {
    /// Passes pages to `add` while it returns `true`. Returns the fields that all replies have.
    fn read(&self, queue: &QueueInfo, mut scan: Scan, add: &mut dyn FnMut(Page) -> bool) -> Result {
        self.check_filter(&scan.filter)?;
        let started = leveret_host::now();
        let mut scanned = 0;
        loop {
            let page = self.finder.next_page(queue, &mut scan)?;
            let total = page.total;
            scanned += page.scanned;
            if !add(page) || scan.is_finished() || started.age() >= REQUEST_TIME {
                let rest = Some(scan.seqs).filter(|rest| !rest.is_empty());
                let cursor = rest.map(|rest| format!("{}-{}-{}", queue.id.0, rest.start, rest.end));
                return Ok(json!({"scanned": scanned, "total": total, "cursor": cursor}));
            }
        }
    }

    pub(super) fn search(&self, queue: &QueueInfo, query: &Query) -> Result {
        let scan = query.scan(
            queue,
            query.truncate().max(show::PARSED_BYTES_MAX),
            query.limit_or(20).min(ITEMS_MAX),
        )?;
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let mut reply = self.read(queue, scan, &mut |page| {
            for found in &page.found {
                bytes += found.content.len();
                messages.push(show::message(queue, found, query.truncate()));
            }
            bytes < REPLY_BYTES
        })?;
        (reply["messages"], reply["queue_id"]) = (messages.into(), json!(queue.id));
        Ok(reply)
    }

    pub(super) fn summarize(&self, queue: &QueueInfo, query: &Query) -> Result {
        let scan = Scan {
            mode: Mode::Summary,
            ..query.scan(queue, 0, u64::MAX)?
        };
        let mut groups = Vec::new();
        let mut reply = self.read(queue, scan, &mut |page| {
            page.groups
                .into_iter()
                .for_each(|group| add_group(&mut groups, group));
            (groups.len() as u64) < ITEMS_MAX
        })?;
        groups.sort_by_key(|group| std::cmp::Reverse(group.messages));
        reply["groups"] = json!(groups);
        Ok(reply)
    }

    pub(super) fn export(&self, queue: &QueueInfo, query: &Query) -> Result {
        let body_max = if query.dry_run { 0 } else { u32::MAX };
        let scan = Scan {
            mode: Mode::AnyState,
            ..query.scan(queue, body_max, query.limit_or(u64::MAX))?
        };
        let (mut text, mut count) = (String::new(), 0);
        let mut reply = self.read(queue, scan, &mut |page| {
            count += page.found.len();
            for found in page.found.iter().filter(|_| !query.dry_run) {
                let message = leveret_lines::Message::<&[u8]> {
                    exchange: &found.content.exchange,
                    routing_key: &found.content.routing_key,
                    properties: &found.content.properties,
                    body: &found.content.body,
                };
                let fields = json!({"id": found.seq.to_string(), "enqueued_at": found.enqueued_at});
                text.extend([&leveret_lines::encode(&message, fields), "\n"]);
            }
            text.len() < REPLY_BYTES
        })?;
        leveret_audit::note(&format!(
            "messages={count} dry_run={} {}",
            query.dry_run,
            query.filter.audit_text()
        ));
        (reply["lines"], reply["messages"]) = (Value::String(text), count.into());
        Ok(reply)
    }
}
