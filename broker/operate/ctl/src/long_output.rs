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

/// Writes one `Output::Rows` with the rows of all `tables`, each the JSON of an `Output::Rows`.
/// Tables with other columns than the first are left out.
///
/// # Errors
/// Returns the error of `out`, or an error if the first table is none.
pub fn write_joined_rows(out: &mut dyn Write, tables: &[impl AsRef<[u8]>]) -> Result<()> {
    const ROWS: &[u8] = br#"],"rows":["#;
    let first = tables.first().map_or(&[][..], AsRef::as_ref);
    let at = first.windows(ROWS.len()).position(|bytes| bytes == ROWS);
    let head = &first[..at.ok_or(std::io::ErrorKind::InvalidData)? + ROWS.len()];
    out.write_all(head)?;
    let all = tables.iter().map(AsRef::as_ref);
    let rows = all.filter_map(|table| table.strip_prefix(head)?.strip_suffix(b"]}}"));
    for (at, rows) in rows.filter(|rows| !rows.is_empty()).enumerate() {
        if at > 0 {
            out.write_all(b",")?;
        }
        out.write_all(rows)?;
    }
    out.write_all(b"]}}")
}

/// Writes a successful [`Reply`](crate::protocol::Reply) of `node`. `output` writes its output.
///
/// # Errors
/// Returns the error of `out` or of `output`.
pub fn write_reply(
    out: &mut dyn Write,
    node: &str,
    output: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    let (version, node) = (crate::protocol::VERSION, Value::from(node));
    write!(out, r#"{{"v":{version},"node":{node},"ok":"#)?;
    output(out)?;
    out.write_all(b"}")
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
    fn joined_tables_have_the_rows_of_those_with_equal_columns() {
        let table = |column: &str, cells: &[&str]| {
            let rows = cells.iter().map(|cell| vec![json!(cell)]).collect();
            let columns = vec![column.to_owned()];
            serde_json::to_vec(&Output::Rows { columns, rows }).unwrap()
        };
        let odd = r#"],"rows":[]}}"#;
        let mut tables = vec![table("a", &[]), table("a", &[odd]), table("b", &["x"])];
        tables.extend([
            b"\"done\"".to_vec(),
            table("a", &["y", "z"]),
            table("a", &[]),
        ]);
        let mut out = Vec::new();
        write_joined_rows(&mut out, &tables).unwrap();
        assert_eq!(out, table("a", &[odd, "y", "z"]));
    }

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
