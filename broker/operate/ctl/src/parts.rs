//! A long reply that crosses the inter-node port in parts, which its receiver asks for in turn.
//!
//! A request offers this with a field that earlier releases ignore. A reply that fits into one
//! part is plain JSON.
//!
//! ```text
//! part      := cursor, bytes of the JSON     another part follows
//!            | bytes of the JSON             the last part
//! cursor    := 0 u8, id u64                  also the request for the next part
//! ```

use serde::{Deserialize, Serialize};

/// Names the rest of a reply. JSON never contains its first byte.
pub type Cursor = [u8; 9];

#[derive(Deserialize)]
struct Offer {
    takes_parts: bool,
}

/// The cursor with this id.
pub fn cursor(id: u64) -> Cursor {
    let mut cursor = Cursor::default();
    cursor[1..].copy_from_slice(&id.to_le_bytes());
    cursor
}

/// Takes the cursor off a part or a request, if it has one.
pub fn split(bytes: &[u8]) -> (Option<Cursor>, &[u8]) {
    match bytes.split_first_chunk::<{ size_of::<Cursor>() }>() {
        Some((cursor @ [0, ..], rest)) => (Some(*cursor), rest),
        _ => (None, bytes),
    }
}

/// Encodes a request whose reply may come in parts.
pub fn offer(request: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::json!(request);
    json["takes_parts"] = true.into();
    json.to_string().into_bytes()
}

/// Whether [`offer`] has encoded this request.
pub fn is_offered(request: &[u8]) -> bool {
    serde_json::from_slice(request).is_ok_and(|offer: Offer| offer.takes_parts)
}
