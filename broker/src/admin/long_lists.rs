//! Renders a list for a remote CLI part by part, while the CLI reads it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use leveret_ctl::parts::{self, Cursor};
use leveret_node::Node;
use leveret_node::panic_scope::read_only;
use leveret_node::query::{Binary, Bytes};
use parking_lot::Mutex;
use serde_json::Value;

use super::handlers::{Handled, NextRow, Stream};

/// A part ends with the row that brings it to this size.
pub(super) const PART_BYTES: usize = 256 << 10;
/// Limit on the lists that wait for their readers. A further one is sent whole.
const OPEN_MAX: usize = 16;
/// A list is dropped if its reader does not ask for the next part within this time.
pub(super) const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// The JSON of a reply whose rows are rendered on demand.
pub(super) struct LongReply {
    rendered: Vec<u8>,
    /// The remaining rows, and the bytes after them.
    rest: Option<(NextRow, Vec<u8>)>,
    separator: &'static [u8],
}

impl From<Vec<u8>> for LongReply {
    fn from(rendered: Vec<u8>) -> LongReply {
        LongReply {
            rendered,
            rest: None,
            separator: b"",
        }
    }
}

impl LongReply {
    /// `encode` returns the whole reply for a result.
    pub(super) fn new(
        mut handled: Handled,
        encode: impl FnOnce(Handled) -> io::Result<Vec<u8>>,
    ) -> io::Result<LongReply> {
        let rows = match &mut handled.stream {
            Some(Stream::Rows(_, rows)) => Some(std::mem::replace(rows, Box::new(|_| None))),
            _ => None,
        };
        let mut reply = LongReply::from(encode(handled)?);
        if let Some(rows) = rows {
            // The rows go into the last array of the reply for an empty table.
            let end = reply.rendered.iter().rposition(|byte| *byte == b']');
            let tail = reply
                .rendered
                .split_off(end.ok_or(io::ErrorKind::InvalidData)?);
            reply.rest = Some((rows, tail));
        }
        Ok(reply)
    }

    /// The next bytes, up to the row that brings them to `bytes_max`. They are empty after the end.
    pub(super) fn render(&mut self, node: &Node, bytes_max: usize) -> Vec<u8> {
        let mut part = std::mem::take(&mut self.rendered);
        while part.len() < bytes_max
            && let Some((rows, tail)) = &mut self.rest
        {
            if let Some(row) = read_only(|| rows(node)) {
                part.extend_from_slice(std::mem::replace(&mut self.separator, b","));
                part.extend_from_slice(Value::from(row).to_string().as_bytes());
            } else {
                part.append(tail);
                self.rest = None;
            }
        }
        part
    }
}

/// The replies of which a part has crossed the inter-node port.
#[derive(Default)]
pub(super) struct OpenLists(Arc<Mutex<BTreeMap<Cursor, LongReply>>>);

leveret_node::queries! {
    /// The next part of the reply whose cursor has this id.
    pub(super) struct NextPart(pub u64);
    fn answer(&self, node: &Node) -> Option<Bytes> as Binary {
        Some(OpenLists::next_part(node, parts::cursor(self.0)).ok()?.into())
    }
}

impl OpenLists {
    pub(super) fn next_part(node: &Node, cursor: Cursor) -> Result<Vec<u8>, &'static str> {
        let reply = node.extension::<OpenLists>().0.lock().remove(&cursor);
        let reply = reply.ok_or("the list has expired; run the command again")?;
        Ok(Self::part(node, reply, true))
    }

    /// Renders a part of a reply and keeps the rest, or renders all of it unless `takes_parts`.
    pub(super) fn part(node: &Node, mut reply: LongReply, takes_parts: bool) -> Vec<u8> {
        let lists = &node.extension::<OpenLists>().0;
        let has_room = takes_parts && lists.lock().len() < OPEN_MAX;
        let part = reply.render(node, if has_room { PART_BYTES } else { usize::MAX });
        if reply.rest.is_none() {
            return part;
        }
        // A random id is not that of another list after a restart.
        let (cursor, lists) = (
            parts::cursor(RandomState::new().hash_one(())),
            Arc::clone(lists),
        );
        lists.lock().insert(cursor, reply);
        leveret_host::spawn(async move {
            tokio::time::sleep(PART_TIMEOUT).await;
            lists.lock().remove(&cursor);
        });
        [&cursor[..], &part].concat()
    }
}
