//! Users, the first start, and authentication.

use leveret_topology::GUEST;

use super::KeySpec;
use crate::Mechanism;
use crate::draft::Draft;
use crate::kind::Kind;

const SHA256: &str = "rabbit_password_hashing_sha256";
const SHA512: &str = "rabbit_password_hashing_sha512";
const MD5: &str = "rabbit_password_hashing_md5";

/// As in RabbitMQ, an unknown mechanism is not offered.
fn offer(draft: &mut Draft, name: &str) {
    if name == "ANONYMOUS" {
        draft.lists_anonymous_mechanism = true;
        return;
    }
    let mut known = [Mechanism::Plain, Mechanism::AmqPlain, Mechanism::External].into_iter();
    draft.explicit.mechanisms = true;
    draft
        .access
        .mechanisms
        .extend(known.find(|known| known.name() == name));
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::list(
        "auth_mechanisms.$name",
        "PLAIN, AMQPLAIN, ANONYMOUS",
        (
            |c| c.access.mechanisms.clear(),
            Kind::Text(|c, name| offer(c, &name)),
        ),
        "`PLAIN`, `AMQPLAIN`, `EXTERNAL` or `ANONYMOUS`, in the order they are offered. `ANONYMOUS` is offered only over AMQP 1.0.",
    ),
    KeySpec::used(
        "loopback_users.$user",
        "guest",
        Kind::NamedFlag(|c, user, on| {
            c.given_access.guest_confinement |= user == GUEST;
            c.access.loopback_users.retain(|listed| listed != user);
            c.access.loopback_users.extend(on.then(|| user.to_owned()));
        }),
        "`true` admits a user only as a [local client](../operate/access.md#local-clients). `guest` stays listed until it is named with `false`.",
    ),
    KeySpec::used(
        "loopback_users",
        "",
        Kind::Choice(&[("none", |c| {
            c.given_access.guest_confinement = true;
            c.access.loopback_users.clear();
        })]),
        "Everyone may log in from everywhere.",
    ),
    KeySpec::used(
        "leveret.remote_default_user",
        "false",
        Kind::Flag(|c, on| c.has_remote_default_user = on),
        "Gives an empty node a user for other hosts, as [the image](../start/containers.md#the-first-user) does.",
    )
    .with_restart(),
    KeySpec::used(
        "default_vhost",
        "/",
        Kind::Text(|c, text| c.access.default_vhost = text),
        "The virtual host that is made on an empty node.",
    )
    .with_restart(),
    KeySpec::used(
        "default_user",
        "guest",
        Kind::Text(|c, text| {
            c.given_access.user = true;
            c.access.default_user = text;
        }),
        "The user that is made on an empty node.",
    )
    .with_restart(),
    KeySpec::used(
        "default_pass",
        "guest",
        Kind::Text(|c, text| {
            c.given_access.password = true;
            c.access.default_pass = text;
        }),
        "That user's password. `$(<file)` reads it from a file.",
    )
    .with_restart(),
    KeySpec::list(
        "default_user_tags.$tag",
        "administrator",
        (
            |c| c.access.default_user_tags.clear(),
            Kind::NamedFlag(|c, tag, on| {
                if on {
                    c.access.default_user_tags.push(tag.to_owned());
                }
            }),
        ),
        "That user's tags. Naming any replaces the list.",
    )
    .with_restart(),
    KeySpec::used(
        "default_permissions.configure",
        ".*",
        Kind::Text(|c, text| c.access.default_permissions.configure = text),
        "What that user may declare and delete: a regular expression.",
    )
    .with_restart(),
    KeySpec::used(
        "default_permissions.write",
        ".*",
        Kind::Text(|c, text| c.access.default_permissions.write = text),
        "What that user may publish to.",
    )
    .with_restart(),
    KeySpec::used(
        "default_permissions.read",
        ".*",
        Kind::Text(|c, text| c.access.default_permissions.read = text),
        "What that user may consume from.",
    )
    .with_restart(),
    KeySpec::used(
        "password_hashing_module",
        "",
        Kind::Choice(&[
            (SHA256, |c| c.restrictions.passwords.hashing = Some(SHA256)),
            (SHA512, |c| c.restrictions.passwords.hashing = Some(SHA512)),
            (MD5, |c| c.restrictions.passwords.hashing = Some(MD5)),
        ]),
        "The hash function of password hashes that name none, and of new passwords; SHA-256 when not given. No new password is hashed with MD5.",
    ),
    KeySpec::used(
        "load_definitions",
        "",
        Kind::Existing(|c, path| c.definitions.path = Some(path)),
        "A definitions file, or a directory of them. A start imports the objects that are new or changed in it. An empty node gets no default user and virtual host then.",
    )
    .with_restart(),
    KeySpec::used(
        "definitions.local.path",
        "",
        Kind::Existing(|c, path| c.definitions.path = Some(path)),
        "As `load_definitions`.",
    )
    .with_restart(),
    KeySpec::used(
        "management.load_definitions",
        "",
        Kind::Existing(|c, path| {
            c.definitions.path.get_or_insert(path);
        }),
        "As `load_definitions`, when that is not given.",
    )
    .with_restart(),
    KeySpec::absent(
        "definitions.import_backend",
        &[
            "local_filesystem",
            "local",
            "rabbit_definitions_import_local_filesystem",
            "rabbitmq_definitions_import_local_filesystem",
        ],
        "Leveret imports definitions only from local files.",
    ),
    KeySpec::used(
        "definitions.skip_if_unchanged",
        "false",
        Kind::Flag(|c, on| c.definitions.skip_if_unchanged = on),
        "Also skips the import at startup if `import_definitions --skip-if-unchanged` has imported the same file.",
    )
    .with_restart(),
];
