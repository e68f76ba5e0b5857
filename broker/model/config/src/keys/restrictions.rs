//! Password rules, limits on the number of objects, and the defaults of new virtual hosts.

use leveret_topology::setting;

use super::KeySpec;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::restrictions::lower;

/// The largest number that limits and policies store.
const STORED_MAX: u64 = i64::MAX as u64;
/// RabbitMQ's minimum password length if `min_length` is not set.
const PASSWORD_LENGTH_MIN: u64 = 5;
/// The validator that needs `credential_validator.regexp`.
pub(crate) const PATTERN_VALIDATOR: &str = "rabbit_credential_validator_password_regexp";

const VHOST_PATTERN: &str =
    "A regular expression for the names of the virtual hosts; all of them when not given.";
const POLICY_KEY: &str = "The policy key of the same name.";
const PERMISSION: &str = "The user's permission, a regular expression; `.*` when not given.";
const TYPES: &str = "Leveret cannot turn a type of queue or exchange off.";
const SHOVEL_TLS: &str = "A shovel takes its TLS options only from its URI.";
const TRUST_STORE: &str = "Leveret has no list of trusted client certificates. The key stops the start if there is an AMQP listener with TLS.";

const fn count(
    name: &'static str,
    what: &'static str,
    set: fn(&mut Draft, Option<u64>),
    meaning: &'static str,
) -> KeySpec {
    let kind = Kind::IntOrInfinity(0, u64::MAX, what, set);
    KeySpec::used(name, "infinity", kind, meaning)
}

const fn text(name: &'static str, set: fn(&mut Draft, String), meaning: &'static str) -> KeySpec {
    KeySpec::used(name, "", Kind::Text(set), meaning)
}

const fn policy_number(name: &'static str, set: fn(&mut Draft, u64)) -> KeySpec {
    let kind = Kind::Int(0, STORED_MAX, "a number", set);
    KeySpec::used(name, "", kind, POLICY_KEY)
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "credential_validator.min_length",
        "",
        Kind::Int(0, u64::MAX, "bytes", |c, n| {
            c.restrictions.passwords.length_min = Some(n)
        }),
        "Minimum length of a new password.",
    ),
    text(
        "credential_validator.regexp",
        |c, text| c.restrictions.passwords.pattern = Some(text),
        "A regular expression that a new password must match.",
    ),
    KeySpec::used(
        "credential_validator.validation_backend",
        "",
        Kind::Choice(&[
            ("rabbit_credential_validator_min_password_length", |c| {
                let rules = &mut c.restrictions.passwords;
                rules.length_min.get_or_insert(PASSWORD_LENGTH_MIN);
                rules.pattern = None;
            }),
            (PATTERN_VALIDATOR, |c| {
                c.needs_password_pattern = true;
                c.restrictions.passwords.length_min = None
            }),
            ("rabbit_credential_validator_accept_everything", |c| {
                let rules = &mut c.restrictions.passwords;
                (rules.length_min, rules.pattern) = (None, None);
            }),
        ]),
        "Selects the length rule (5 bytes unless set), the pattern, or neither. Without this key, each rule that is set applies.",
    ),
    count(
        "vhost_max",
        "virtual hosts",
        |c, n| c.restrictions.counts.vhosts = n,
        "Virtual hosts in the cluster. The first one is always allowed.",
    ),
    count(
        "cluster_queue_limit",
        "queues",
        |c, n| c.restrictions.counts.queues = n,
        "Queues in the cluster.",
    ),
    count(
        "cluster_exchange_limit",
        "exchanges",
        |c, n| c.restrictions.counts.exchanges = n,
        "Exchanges in the cluster, including the seven of each new virtual host.",
    ),
    count(
        "channel_max_per_node",
        "channels",
        |c, n| c.restrictions.counts.channels = n,
        "Open channels on this node.",
    ),
    count(
        "consumer_max_per_channel",
        "consumers",
        |c, n| c.restrictions.counts.consumers = n,
        "Consumers on one channel.",
    ),
    count(
        "max_connections",
        "connections",
        |c, n| lower(&mut c.net.connection_max, n),
        "The newer name of `connection_max`. The lowest limit applies.",
    ),
    count(
        "ranch_connection_max",
        "connections",
        |c, n| lower(&mut c.net.connection_max, n),
        "As `connection_max`. The lowest limit applies.",
    ),
    KeySpec::used(
        "runtime_parameters.limits.$category",
        "",
        Kind::Int(0, u64::MAX, "parameters", |c, n| {
            let limits = &mut c.config.restrictions.counts.parameters;
            limits.insert(c.name.clone(), n);
        }),
        "Runtime parameters of one component, such as `shovel`, in the cluster.",
    ),
    text(
        "default_limits.vhosts.$id.pattern",
        |c, text| c.default_limits().vhost_pattern = Some(text),
        "A regular expression. A new virtual host gets the limits of the first `$id`, in alphabetical order, that matches its name or has no pattern.",
    ),
    KeySpec::used(
        "default_limits.vhosts.$id.max_connections",
        "",
        Kind::Int(0, STORED_MAX, "connections", |c, n| {
            c.default_limits().limits.insert("max-connections", n);
        }),
        "The connection limit of the new virtual host.",
    ),
    KeySpec::used(
        "default_limits.vhosts.$id.max_queues",
        "",
        Kind::Int(0, STORED_MAX, "queues", |c, n| {
            c.default_limits().limits.insert("max-queues", n);
        }),
        "The queue limit of the new virtual host.",
    ),
    KeySpec::used(
        "default_limits.vhosts.$id.max_bytes",
        "",
        Kind::Int(0, STORED_MAX, "bytes", |c, n| {
            c.default_limits().limits.insert("max-bytes", n);
        }),
        "Leveret's own: the stored size of the new virtual host's messages above which its publishers are blocked.",
    ),
    text(
        "default_policies.operator.$id.vhost_pattern",
        |c, text| c.default_policy().vhost_pattern = Some(text),
        VHOST_PATTERN,
    ),
    text(
        "default_policies.operator.$id.queue_pattern",
        |c, text| c.default_policy().queue_pattern = Some(text),
        "The pattern of the operator policy `$id`, which each new virtual host gets; `.*` when not given.",
    ),
    text(
        "default_policies.operator.$id.apply_to",
        |c, text| c.default_policy().apply_to = Some(text),
        "The policy's `apply-to`; `all` when not given.",
    ),
    KeySpec::used(
        "default_policies.operator.$id.expires",
        "",
        Kind::Duration(|c, ms| c.set_policy_key(setting::EXPIRES.key, ms)),
        POLICY_KEY,
    ),
    KeySpec::used(
        "default_policies.operator.$id.message_ttl",
        "",
        Kind::Duration(|c, ms| c.set_policy_key(setting::MESSAGE_TTL.key, ms)),
        POLICY_KEY,
    ),
    policy_number("default_policies.operator.$id.max_length", |c, n| {
        c.set_policy_key(setting::MAX_LENGTH.key, n)
    }),
    KeySpec::used(
        "default_policies.operator.$id.max_length_bytes",
        "",
        Kind::FrameBytes(0, STORED_MAX, |c, n| {
            c.set_policy_key(setting::MAX_LENGTH_BYTES.key, n)
        }),
        POLICY_KEY,
    ),
    policy_number(
        "default_policies.operator.$id.max_in_memory_length",
        |c, n| c.set_policy_key(setting::MAX_IN_MEMORY_LENGTH.key, n),
    ),
    KeySpec::used(
        "default_policies.operator.$id.max_in_memory_bytes",
        "",
        Kind::FrameBytes(0, STORED_MAX, |c, n| {
            c.set_policy_key(setting::MAX_IN_MEMORY_BYTES.key, n)
        }),
        POLICY_KEY,
    ),
    policy_number("default_policies.operator.$id.delivery_limit", |c, n| {
        c.set_policy_key(setting::DELIVERY_LIMIT.key, n)
    }),
    text(
        "default_policies.operator.$id.classic_queues.ha_mode",
        |c, text| c.set_policy_key(setting::HA_MODE.key, text),
        POLICY_KEY,
    ),
    text(
        "default_policies.operator.$id.classic_queues.ha_params",
        |c, text| c.set_policy_key(setting::HA_PARAMS.key, text),
        POLICY_KEY,
    ),
    text(
        "default_policies.operator.$id.classic_queues.ha_sync_mode",
        |c, text| c.set_policy_key(setting::HA_SYNC_MODE.key, text),
        POLICY_KEY,
    ),
    policy_number(
        "default_policies.operator.$id.classic_queues.queue_version",
        |c, n| c.set_policy_key(setting::QUEUE_VERSION.key, n),
    ),
    text(
        "default_users.$name.vhost_pattern",
        |c, text| c.default_user().vhost_pattern = Some(text),
        VHOST_PATTERN,
    ),
    text(
        "default_users.$name.password",
        |c, text| c.default_user().password = Some(text),
        "The password of the user `$name`, who gets permissions in each new virtual host and is created if missing. An existing user keeps its password and tags.",
    ),
    text(
        "default_users.$name.tags",
        |c, text| {
            let tags = text.split(',').map(str::trim).filter(|tag| !tag.is_empty());
            c.default_user().tags = tags.map(str::to_owned).collect();
        },
        "The user's tags, separated by commas.",
    ),
    text(
        "default_users.$name.configure",
        |c, text| c.default_user().configure = Some(text),
        PERMISSION,
    ),
    text(
        "default_users.$name.write",
        |c, text| c.default_user().write = Some(text),
        PERMISSION,
    ),
    text(
        "default_users.$name.read",
        |c, text| c.default_user().read = Some(text),
        PERMISSION,
    ),
    KeySpec::used(
        "distribution.listener.interface",
        "",
        Kind::Ip(|c, ip| c.cluster.interface = Some(ip)),
        "The interface of the inter-node listener, unless `cluster.listen` is set.",
    )
    .with_restart(),
    KeySpec::absent("queue_types.classic.enabled", &["true"], TYPES),
    KeySpec::absent("queue_types.quorum.enabled", &["true"], TYPES),
    KeySpec::absent("queue_types.stream.enabled", &["true"], TYPES),
    KeySpec::absent("exchange_types.local_random.enabled", &["true"], TYPES),
    KeySpec::absent(
        "prevent_startup_if_node_was_reset",
        &["false"],
        "Leveret has no marker file that stops a node which was reset.",
    ),
    text(
        "trust_store.directory",
        |c, _| c.trust_store_keys.extend(["trust_store.directory"]),
        TRUST_STORE,
    ),
    text(
        "trust_store.providers.$name",
        |c, _| c.trust_store_keys.extend(["trust_store.providers"]),
        TRUST_STORE,
    ),
    text(
        "trust_store.url",
        |c, _| c.trust_store_keys.extend(["trust_store.url"]),
        TRUST_STORE,
    ),
    KeySpec::absent("amqp_client.ssl_options.cacertfile", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.cacerts.$name", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.cert", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.certfile", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.crl_check", &["false"], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.depth", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.key.$type", &[], SHOVEL_TLS),
    KeySpec::absent("amqp_client.ssl_options.keyfile", &[], SHOVEL_TLS),
    KeySpec::absent(
        "amqp_client.ssl_options.verify",
        &["verify_none"],
        SHOVEL_TLS,
    ),
    KeySpec::absent("amqp_client.ssl_options.versions.$version", &[], SHOVEL_TLS),
    KeySpec::absent("amqp10_client.ssl_options.cacertfile", &[], SHOVEL_TLS),
    KeySpec::absent("amqp10_client.ssl_options.cacerts.$name", &[], SHOVEL_TLS),
    KeySpec::absent(
        "amqp10_client.ssl_options.crl_check",
        &["false"],
        SHOVEL_TLS,
    ),
    KeySpec::absent("amqp10_client.ssl_options.depth", &[], SHOVEL_TLS),
    KeySpec::absent(
        "amqp10_client.ssl_options.versions.$version",
        &[],
        SHOVEL_TLS,
    ),
];
