//! Validates the keys and values of a policy's definition, with RabbitMQ's error texts.

use serde_json::{Map, Value};

use crate::setting::{self, Setting, Subject, Tag};
use crate::term;

/// The common keys of policies, for suggestions after a typing error.
pub fn policy_keys() -> impl Iterator<Item = &'static str> {
    let rows = Setting::keys().filter(|row| !row.has(Tag::NotSuggested));
    rows.map(|row| row.key)
}

/// Validates a policy's definition. The error is the line that RabbitMQ prints under "Validation
/// failed".
pub(crate) fn validate_definition(
    definition: &Map<String, Value>,
    operator: bool,
) -> Result<(), String> {
    if definition.is_empty() {
        return Err("no policy provided".to_owned());
    }
    for (key, value) in definition {
        let row = Setting::of_key(key).filter(|row| !operator || row.operator.is_some());
        validate_key(row.ok_or_else(|| unknown(key, value))?, value)?;
    }
    crate::delay::validate_retry(definition)?;
    validate_ha(definition)
}

fn unknown(key: &str, value: &Value) -> String {
    let pair = format!("{{{},{}}}", term::binary(key.as_bytes()), term::json(value));
    format!("[{pair}] are not recognised policy settings")
}

fn validate_key(row: &Setting, value: &Value) -> Result<(), String> {
    if row.key_type.accepts(value) {
        return Ok(());
    }
    let got = term::json(value);
    let noun = crate::wording::either(row.nouns[0], row.nouns[1]);
    match row.subject {
        Subject::General => Err(format!("{got} is not a valid {noun}")),
        Subject::Deduplication => Err(format!("\"{}\" must be {noun}, got {got}", row.key)),
        Subject::Mirroring | Subject::Retry | Subject::Dispatch => Ok(()),
    }
}

/// Validates the `ha-` keys together, because they depend on each other.
fn validate_ha(definition: &Map<String, Value>) -> Result<(), String> {
    if !Subject::Mirroring.is_in(definition) {
        return Ok(());
    }
    let mode = definition.get(setting::HA_MODE.key).ok_or(
        "ha-mode must be specified to specify ha-params, ha-sync-mode or ha-promote-on-shutdown",
    )?;
    validate_ha_mode(mode, definition.get(setting::HA_PARAMS.key))?;
    let invalid = |row: &Setting| {
        let value = definition.get(row.key)?;
        (!row.key_type.accepts(value)).then(|| term::json(value))
    };
    if let Some(got) = invalid(setting::HA_SYNC_MODE) {
        return Err(format!(
            "ha-sync-mode must be \"manual\" or \"automatic\", got {got}"
        ));
    }
    if let Some(got) = invalid(setting::HA_SYNC_BATCH_SIZE) {
        return Err(format!(
            "ha-sync-batch-size takes an integer greater than 0, {got} given"
        ));
    }
    for row in [
        setting::HA_PROMOTE_ON_SHUTDOWN,
        setting::HA_PROMOTE_ON_FAILURE,
    ] {
        if let Some(got) = invalid(row) {
            let expected = row.key_type.describe("\"");
            return Err(format!("{} must be {expected}, got {got}", row.key));
        }
    }
    Ok(())
}

fn validate_ha_mode(mode: &Value, params: Option<&Value>) -> Result<(), String> {
    let given = || params.map_or("none".to_owned(), term::json);
    match mode.as_str() {
        Some("all") if params.is_none() => Ok(()),
        Some("all") => Err("ha-mode=\"all\" does not take parameters".to_owned()),
        Some("exactly") => match params.and_then(Value::as_u64) {
            Some(count) if count > 0 => Ok(()),
            _ => Err(format!(
                "ha-mode=\"exactly\" takes an integer, {} given",
                given()
            )),
        },
        Some("nodes") => match params.and_then(Value::as_array) {
            None => Err(format!("ha-mode=\"nodes\" takes a list, {} given", given())),
            Some(nodes) if nodes.is_empty() => {
                Err("ha-mode=\"nodes\" list must be non-empty".to_owned())
            }
            Some(nodes) if nodes.iter().all(Value::is_string) => Ok(()),
            Some(nodes) => {
                let odd: Vec<String> = nodes
                    .iter()
                    .filter(|node| !node.is_string())
                    .map(term::json)
                    .collect();
                Err(format!(
                    "ha-mode=\"nodes\" takes a list of strings, [{}] was not a string",
                    odd.join(",")
                ))
            }
        },
        _ => Err(format!("{} is not a valid ha-mode value", term::json(mode))),
    }
}

/// Parses an age such as `7D` into milliseconds. Returns `None` unless it is a positive integer
/// followed by one of the units Y, M, D, h, m or s.
pub fn parse_max_age(age: &str) -> Option<u64> {
    let digits = age.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = age.split_at_checked(digits)?;
    let number: u64 = number.parse().ok().filter(|n| *n > 0)?;
    let seconds: u64 = match unit {
        "Y" => 365 * 86400,
        "M" => 30 * 86400,
        "D" => 86400,
        "h" => 3600,
        "m" => 60,
        "s" => 1,
        _ => return None,
    };
    number.checked_mul(seconds * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(definition: Value, operator: bool) -> Result<(), String> {
        validate_definition(definition.as_object().unwrap(), operator)
    }

    #[test]
    fn good_definitions_pass() {
        for definition in [
            serde_json::json!({"ha-mode": "all"}),
            serde_json::json!({"ha-mode": "exactly", "ha-params": 2, "ha-sync-mode": "automatic"}),
            serde_json::json!({"ha-mode": "nodes", "ha-params": ["rabbit@a"]}),
            serde_json::json!({"ha-mode": "all", "ha-promote-on-shutdown": "always"}),
            serde_json::json!({"message-ttl": 0, "expires": 1, "max-length": 0}),
            serde_json::json!({"dead-letter-exchange": "", "overflow": "reject-publish-dlx"}),
            serde_json::json!({"max-age": "7D", "queue-mode": "lazy", "alternate-exchange": "a"}),
            serde_json::json!({"target-group-size": 3, "delivery-limit": 20}),
            serde_json::json!({"delivery-limit": -1}),
            serde_json::json!({"max-age": "7D", "stream-filter-size-bytes": 32}),
            serde_json::json!({"federation-upstream-set": "all"}),
            serde_json::json!({"federation-upstream": "london", "max-length": 5}),
            serde_json::json!({"federation-upstream-pattern": "^eu-"}),
        ] {
            assert_eq!(check(definition.clone(), false), Ok(()), "{definition}");
        }
        for definition in [
            serde_json::json!({"message-ttl": 5}),
            serde_json::json!({"target-group-size": 5}),
        ] {
            assert_eq!(check(definition, true), Ok(()));
        }
    }

    #[test]
    fn bad_definitions_get_rabbitmqs_texts() {
        let cases = [
            (serde_json::json!({}), "no policy provided"),
            (
                serde_json::json!({"foo": 1}),
                "[{<<\"foo\">>,1}] are not recognised policy settings",
            ),
            (
                serde_json::json!({"message-ttl": -1}),
                "-1 is not a valid message TTL",
            ),
            (
                serde_json::json!({"expires": 0}),
                "0 is not a valid queue expiry",
            ),
            (
                serde_json::json!({"overflow": "x"}),
                "<<\"x\">> is not a valid overflow value",
            ),
            (
                serde_json::json!({"federation-upstream-set": 1}),
                "1 is not a valid federation upstream set name",
            ),
            (
                serde_json::json!({"ha-mode": "all", "ha-params": 2}),
                "ha-mode=\"all\" does not take parameters",
            ),
            (
                serde_json::json!({"ha-mode": "exactly"}),
                "ha-mode=\"exactly\" takes an integer, none given",
            ),
            (
                serde_json::json!({"ha-sync-mode": "automatic"}),
                "ha-mode must be specified to specify ha-params, ha-sync-mode or \
                 ha-promote-on-shutdown",
            ),
            (
                serde_json::json!({"target-group-size": 0}),
                "0 is not a valid qq target count value",
            ),
            (
                serde_json::json!({"max-age": "7d"}),
                "<<\"7d\">> is not a valid max age",
            ),
        ];
        for (definition, text) in cases {
            assert_eq!(check(definition, false), Err(text.to_owned()));
        }
        assert_eq!(
            check(serde_json::json!({"dead-letter-exchange": "x"}), true),
            Err(
                "[{<<\"dead-letter-exchange\">>,<<\"x\">>}] are not recognised policy settings"
                    .to_owned()
            )
        );
    }

    #[test]
    fn ages_have_units() {
        assert_eq!(parse_max_age("1800s"), Some(1_800_000));
        assert_eq!(parse_max_age("1Y"), Some(365 * 86_400_000));
        for bad in ["", "s", "0s", "-1s", "1", "1ss", "99999999999999999999s"] {
            assert_eq!(parse_max_age(bad), None, "{bad}");
        }
    }
}
