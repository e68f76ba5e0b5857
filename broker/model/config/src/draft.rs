//! A configuration while its keys are applied, and the defaults that depend on other settings.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use crate::Config;
use crate::access::GivenAccess;
use crate::cluster::VERSIONS;
use crate::{DefaultLimits, DefaultPolicy, DefaultUser, Protocol, TlsFileOptions, TlsVersion};

/// The target of the key table's setters. It dereferences to the [`Config`]. Its own fields
/// serve only the checks and [`Draft::complete`].
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Draft {
    pub(crate) config: Config,
    /// The first free word of the key that is being set.
    pub(crate) name: String,
    /// The last free word of that key, which names an item of a list.
    pub(crate) item: String,
    /// From the keys below `management.ssl`.
    pub(crate) management_files: TlsFileOptions,
    /// From the keys below `management.listener.ssl_opts`.
    pub(crate) old_management_files: TlsFileOptions,
    /// The revocation lists of all TLS endpoints.
    pub(crate) crl_sources: Vec<PathBuf>,
    pub(crate) lists_anonymous_mechanism: bool,
    pub(crate) given_access: GivenAccess,
    pub(crate) has_remote_default_user: bool,
    pub(crate) needs_password_pattern: bool,
    /// The given keys of RabbitMQ's trust store, which Leveret does not have.
    pub(crate) trust_store_keys: BTreeSet<&'static str>,
}

impl Draft {
    /// Fills in the values that default to other settings. Call it once, after the last key.
    pub(crate) fn complete(&mut self) {
        self.complete_tls();
        let config = &mut self.config;
        if config.event_exchange.vhost.is_empty() {
            config.event_exchange.vhost = config.access.default_vhost.clone();
        }
        if self.has_remote_default_user {
            config.access.open_default_user(self.given_access);
        }
        config.auth.sso.enabled &= config.auth.http_accepts_tokens()
            && config
                .auth
                .missing_key(crate::BackendKind::OAuth2)
                .is_none();
        let offers_anonymous = self.lists_anonymous_mechanism || !config.explicit.mechanisms;
        config.protocols.of_mut(Protocol::Amqp).allows_anonymous = offers_anonymous;
    }

    fn complete_tls(&mut self) {
        let config = &mut self.config;
        let management = &mut config.management.tls.files;
        management.clone_from(&self.management_files);
        management.inherit(&self.old_management_files);
        // A certificate asks for HTTPS, so the default port must not serve in clear instead.
        for (http, explicit, [plain, secure]) in [
            (
                &mut config.management,
                config.explicit.management,
                [15672, 15671],
            ),
            (
                &mut config.prometheus,
                config.explicit.prometheus,
                [15692, 15691],
            ),
        ] {
            let has_default_port = !explicit.port && http.port == Some(plain);
            if http.tls.has_certificate() && http.tls_port.is_none() && has_default_port {
                (http.port, http.tls_port) = (None, Some(secure));
            }
        }
        let own = [
            &mut config.tls.files,
            &mut config.management.tls.files,
            &mut config.prometheus.tls.files,
            &mut config.cluster.tls.files,
            &mut config.discovery.etcd.tls.files,
            &mut config.discovery.consul.tls.files,
            &mut config.log.syslog_server.tls.files,
        ];
        let others = config.protocols.tls_files().chain(config.auth.tls_files());
        for files in others.chain(own) {
            files.crl_sources.clone_from(&self.crl_sources);
        }
        let inter_node = &mut config.cluster.tls.limits;
        if inter_node.allows_all_suites() {
            inter_node.allow_version(VERSIONS, Some(TlsVersion::V1_3));
        }
    }

    pub(crate) fn sni_certificate(&mut self) -> &mut crate::SniCertificate {
        self.config.tls.sni.entry(&self.name)
    }

    pub(crate) fn default_limits(&mut self) -> &mut DefaultLimits {
        let all = &mut self.config.restrictions.default_limits;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn default_policy(&mut self) -> &mut DefaultPolicy {
        let all = &mut self.config.restrictions.default_policies;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn default_user(&mut self) -> &mut DefaultUser {
        let all = &mut self.config.restrictions.default_users;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn set_policy_key(&mut self, key: &'static str, value: impl ToString) {
        let definition = &mut self.default_policy().definition;
        definition.insert(key, value.to_string());
    }

    pub(crate) fn set_header(&mut self, name: &'static str, value: String) {
        self.restrictions.api.headers.insert(name, value);
    }
}

impl Deref for Draft {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

impl DerefMut for Draft {
    fn deref_mut(&mut self) -> &mut Config {
        &mut self.config
    }
}
