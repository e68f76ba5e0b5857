//! The forms of the log's formatters and of journald's fields.

use super::term::Term;
use super::translate::{Translation, elements, pair, scalar};
use crate::reader::Key;

impl Translation {
    /// Adds a log output's `{Module, Options}`.
    pub(super) fn formatter(&mut self, key: &Key, term: &Term) -> Option<()> {
        let Some((module, options)) = pair(term) else {
            return self.plain(key, term);
        };
        let format = match module {
            "rabbit_logger_json_fmt" => "json",
            "rabbit_logger_text_fmt" => "plaintext",
            _ => return None,
        };
        let options = elements(options)?;
        let option = |wanted: &str| {
            let mut pairs = options.iter().filter_map(pair);
            pairs.find_map(|(name, value)| (name == wanted).then_some(value))
        };
        if let Some(value) = option("use_colors")
            && *key == Key::dotted("log.console.formatter")
        {
            self.add(&Key::dotted("log.console.use_colors"), value);
        }
        let json = key.child("json");
        let mut add = |name, key: Key, text: fn(&Term) -> Option<String>| {
            self.values
                .extend(option(name).map(|term| (key, text(term))));
        };
        add("time_format", key.child("time_format"), time_format);
        add("level_format", key.child("level_format"), scalar);
        add("field_map", json.child("field_map"), mapping);
        add("verbosity_map", json.child("verbosity_map"), mapping);
        let parts = (option("prefix_format"), option("line_format"));
        if parts != (None, None) {
            let prefix = parts
                .0
                .map_or(Some("$time [$level] $pid ".into()), template);
            let line = parts.1.map_or(Some("$msg".into()), template);
            let whole = prefix.zip(line).map(|(prefix, line)| prefix + &line);
            self.values
                .push((key.child("plaintext").child("format"), whole));
        }
        self.set(key.clone(), format)
    }

    /// Adds a list of `field`, `{"NAME", field}` and `{"NAME", "text"}`.
    pub(super) fn journald_fields(&mut self, key: &Key, term: &Term) -> Option<()> {
        let fields = elements(term)?.iter().map(|field| match field {
            Term::Tuple(parts) => match parts.as_slice() {
                [name, Term::Text(text)] => Some(format!("{}=\"{text}\"", scalar(name)?)),
                [name, Term::Atom(field)] => Some(format!("{}={field}", scalar(name)?)),
                _ => None,
            },
            name => scalar(name),
        });
        self.set(key.clone(), &fields.collect::<Option<Vec<_>>>()?.join(" "))
    }
}

fn time_format(term: &Term) -> Option<String> {
    let Term::Tuple(parts) = term else {
        return scalar(term);
    };
    let [kind, detail] = [parts.first()?, parts.get(1)?].map(scalar);
    let name = match (kind?.as_str(), detail?.as_str()) {
        // The second part is the number of the separating character.
        ("rfc3339", "84") => "rfc3339_T",
        ("rfc3339", "32") => "rfc3339_space",
        ("epoch", "secs") => "epoch_secs",
        ("epoch", "usecs") => "epoch_usecs",
        ("local", _) => "lager_default",
        _ => return None,
    };
    Some(name.to_owned())
}

/// Writes pairs as `name:value`. `'$REST'` is `*`, and `false` is `-`.
fn mapping(term: &Term) -> Option<String> {
    let entries = elements(term)?.iter().map(|entry| {
        let (name, value) = pair(entry)?;
        let name = if name == "$REST" { "*" } else { name };
        let value = scalar(value)?;
        Some(format!(
            "{name}:{}",
            if value == "false" { "-" } else { &value }
        ))
    });
    Some(entries.collect::<Option<Vec<_>>>()?.join(" "))
}

/// Writes a list of texts and variables as a template.
fn template(term: &Term) -> Option<String> {
    let parts = elements(term)?.iter().map(|part| match part {
        Term::Atom(variable) => Some(format!("${variable}")),
        Term::Text(text) => Some(text.clone()),
        _ => None,
    });
    parts.collect()
}
