//! Writes the JSON of a long [`Output`](crate::protocol::Output) without building it in memory.

use std::io::{Result, Write};

use serde_json::Value;

/// Writes an `Output::Rows`, one row at a time.
///
/// # Errors
/// Returns the error of `out`.
pub fn write_rows(
    mut out: &mut dyn Write,
    columns: &[String],
    rows: impl Iterator<Item = Vec<Value>>,
) -> Result<()> {
    out.write_all(br#"{"rows":{"columns":"#)?;
    serde_json::to_writer(&mut out, columns)?;
    out.write_all(br#","rows":["#)?;
    for (at, row) in rows.enumerate() {
        if at > 0 {
            out.write_all(b",")?;
        }
        serde_json::to_writer(&mut out, &row)?;
    }
    out.write_all(b"]}}")
}

/// Writes an `Output::Report` whose text is its value as one line of JSON. `json` is called twice,
/// and returns that JSON in pieces.
///
/// # Errors
/// Returns the error of `out`.
pub fn write_json_report<I: Iterator<Item = String>>(
    out: &mut dyn Write,
    json: impl Fn() -> I,
) -> Result<()> {
    out.write_all(br#"{"report":{"text":""#)?;
    for piece in json() {
        let quoted = serde_json::to_vec(&piece)?;
        out.write_all(quoted.get(1..quoted.len() - 1).unwrap_or_default())?;
    }
    out.write_all(br#"\n","value":"#)?;
    json().try_for_each(|piece| out.write_all(piece.as_bytes()))?;
    out.write_all(b"}}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::Output;

    #[test]
    fn streamed_outputs_equal_the_serialized_ones() {
        let columns = vec!["a".to_owned()];
        for rows in [vec![], vec![vec![json!("x\n")], vec![json!(2)]]] {
            let mut out = Vec::new();
            write_rows(&mut out, &columns, rows.iter().cloned()).unwrap();
            let columns = columns.clone();
            let whole = Output::Rows { columns, rows };
            assert_eq!(out, serde_json::to_vec(&whole).unwrap());
        }
        let value = json!({"name": "\"é\\\n"});
        let text = value.to_string();
        let mut out = Vec::new();
        write_json_report(&mut out, || text.chars().map(String::from)).unwrap();
        let text = text + "\n";
        let whole = Output::Report { text, value };
        assert_eq!(out, serde_json::to_vec(&whole).unwrap());
    }
}
