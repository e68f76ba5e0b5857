//! Health check logic shared by the HTTP API and the CLI. Each words the results as RabbitMQ does.

use leveret_stats::{ListenerReport, NodeCondition, NodeReport};

/// A listener certificate's port, file and expiry in Unix milliseconds (`None` if unreadable).
pub type CertificateEnd = (u16, String, Option<u64>);

/// Active alarms, each as a node name and `memory` or `disk`.
pub fn alarms<'n>(nodes: impl IntoIterator<Item = &'n NodeReport>) -> Vec<(&'n str, &'static str)> {
    let mut on = Vec::new();
    for node in nodes {
        let name = node.name.as_str();
        on.extend(node.alarms.memory.then_some((name, "memory")));
        on.extend(node.alarms.disk.then_some((name, "disk")));
    }
    on
}

/// The ports that are listened on, ascending.
pub fn ports(listeners: &[ListenerReport]) -> Vec<u16> {
    let mut ports: Vec<u16> = listeners.iter().map(|l| l.address.port()).collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// The distinct protocols of the listeners.
pub fn protocols(listeners: &[ListenerReport]) -> Vec<&str> {
    let mut protocols: Vec<&str> = listeners.iter().map(|l| l.protocol.as_str()).collect();
    protocols.sort_unstable();
    protocols.dedup();
    protocols
}

/// Resolves a protocol alias to RabbitMQ's canonical name.
pub fn protocol_meant(name: &str) -> String {
    let lower = name.to_lowercase();
    let mut suffixes = ["/ssl", "/tls", "+ssl", "+tls"].into_iter();
    let secured = match lower.as_str() {
        "amqps" | "mqtts" | "stomps" => lower.strip_suffix('s'),
        _ => suffixes.find_map(|suffix| lower.strip_suffix(suffix)),
    };
    let bare = secured.unwrap_or(&lower).replace(['.', '-', '_'], "");
    let (plain, secure) = match bare.as_str() {
        "amqp" | "amqp09" | "amqp091" | "amqp10" => ("amqp", "amqp/ssl"),
        "mqtt" | "mqtt31" | "mqtt311" | "mqtt5" | "mqtt50" => ("mqtt", "mqtt/ssl"),
        "stomp" | "stomp10" | "stomp11" | "stomp12" => ("stomp", "stomp/ssl"),
        "stream" | "streams" => ("stream", "stream/ssl"),
        "http1" | "http11" | "httpapi" | "management" | "managementui" | "ui" => ("http", "https"),
        "webamqp" => ("http/web-amqp", "https/web-amqp"),
        "webmqtt" => ("http/web-mqtt", "https/web-mqtt"),
        "webstomp" => ("http/web-stomp", "https/web-stomp"),
        "cli" | "distribution" => ("clustering", "clustering/ssl"),
        "prometheus" => ("http/prometheus", "https/prometheus"),
        _ => return lower,
    };
    secured.map_or(plain, |_| secure).to_owned()
}

/// Converts a period to milliseconds; `None` for an unknown unit.
pub fn period_ms(count: u64, unit: &str) -> Option<u64> {
    let days = match unit.to_lowercase().as_str() {
        "days" => 1,
        "weeks" => 7,
        "months" => 30,
        "years" => 365,
        _ => return None,
    };
    Some(count.saturating_mul(days * 86_400_000))
}

/// The certificates that expire by `until_ms`. An unreadable one counts as expired.
pub fn ending(mut all: Vec<CertificateEnd>, until_ms: u64) -> Vec<CertificateEnd> {
    all.retain(|(_, _, ends_ms)| ends_ms.is_none_or(|ends_ms| ends_ms <= until_ms));
    all
}

/// A node's entry among `all`. Without one, its own alarms are taken to block its publishers.
pub(crate) fn condition(all: Vec<NodeCondition>, node: &NodeReport) -> NodeCondition {
    let found = all.into_iter().find(|one| one.name == node.name);
    found.unwrap_or_else(|| NodeCondition {
        publishers_blocked: node.alarms.memory || node.alarms.disk || node.alarms.minority,
        ..NodeCondition::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use leveret_stats::AlarmReport;

    #[test]
    fn alarms_cover_all_nodes() {
        let node = |name: &str, memory, disk| NodeReport {
            name: name.to_owned(),
            alarms: AlarmReport {
                memory,
                disk,
                ..AlarmReport::default()
            },
            ..NodeReport::default()
        };
        let nodes = [
            node("a", true, true),
            node("b", false, false),
            node("c", false, true),
        ];
        assert_eq!(
            alarms(&nodes),
            [("a", "memory"), ("a", "disk"), ("c", "disk")]
        );
    }

    #[test]
    fn protocol_aliases_resolve() {
        for (name, meant) in [
            ("AMQP091", "amqp"),
            ("amqp/tls", "amqp/ssl"),
            ("management", "http"),
            ("prometheus", "http/prometheus"),
            ("mqtt", "mqtt"),
        ] {
            assert_eq!(protocol_meant(name), meant);
        }
    }

    #[test]
    fn finds_certificates_that_expire_within_a_period() {
        assert_eq!(period_ms(2, "Weeks"), Some(14 * 86_400_000));
        assert_eq!(period_ms(u64::MAX, "years"), Some(u64::MAX));
        assert_eq!(period_ms(1, "hours"), None);
        let end = |ends| (1, "file".to_owned(), ends);
        let all = vec![end(Some(5)), end(Some(6)), end(None)];
        assert_eq!(ending(all, 5), [end(Some(5)), end(None)]);
    }
}
