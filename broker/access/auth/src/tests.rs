//! Logins through whole chains, against services on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use leveret_config::Config;
use leveret_stats::Logins;
use leveret_topology::{AccessRequest, ExternalPermissions, Permission, Resource, Topology};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use serde_json::{Value, json};

use crate::backend::now_ms;
use crate::{Auth, Denial, Host, Identity, Login, Protocol};

pub(crate) fn config(text: &str) -> Config {
    Config::from_text(text, "test").unwrap()
}

/// A web service that gives every GET request the same answer.
pub(crate) struct Service {
    pub(crate) url: String,
    /// The answer, and the targets of the requests so far.
    state: Arc<Mutex<(String, Vec<String>)>>,
}

impl Service {
    pub(crate) fn start(answer: impl Into<String>) -> Service {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new((answer.into(), Vec::new())));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for mut socket in listener.incoming().map_while(Result::ok) {
                let lines = BufReader::new(&socket).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let mut state = shared.lock();
                state.1.extend(
                    head.first()
                        .and_then(|line| line.split(' ').nth(1))
                        .map(str::to_owned),
                );
                // The client may have timed out.
                let _ = write!(socket, "HTTP/1.0 200 OK\r\n\r\n{}", state.0);
            }
        });
        Service { url, state }
    }

    pub(crate) fn answer(&self, answer: impl Into<String>) {
        self.state.lock().0 = answer.into();
    }

    fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().1)
    }

    /// The settings of the HTTP backend.
    fn settings(&self) -> String {
        let path = |name| format!("auth_http.{name}_path = {}{name}\n", self.url);
        ["user", "vhost", "resource", "topic"].map(path).concat()
            + "auth_http.request_timeout = 60000\n"
    }
}

pub(crate) struct Signer(&'static str, Ed25519KeyPair);

fn unsigned(header: &Value, claims: &Value) -> String {
    [header, claims]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".")
}

impl Signer {
    pub(crate) fn new(id: &'static str) -> Signer {
        let seed = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, id.as_bytes());
        Signer(
            id,
            Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).unwrap(),
        )
    }

    pub(crate) fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.0, "x": BASE64.encode(self.1.public_key())})
    }

    pub(crate) fn sign(&self, claims: &Value) -> String {
        let signed = unsigned(&json!({"alg": "EdDSA", "kid": self.0}), claims);
        format!("{signed}.{}", BASE64.encode(self.1.sign(signed.as_bytes())))
    }
}

/// Valid claims, with `changes` applied. `null` removes a claim.
fn claims(changes: Value) -> Value {
    let mut all = json!({"sub": "ann", "aud": "mq", "exp": now_ms() / 1000 + 3600});
    let fields = all.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    all
}

#[derive(Default)]
struct Node(RwLock<Topology>, Logins);

impl Host for Node {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.0.read()
    }

    fn logins(&self) -> &Logins {
        &self.1
    }

    fn now_ms(&self) -> u64 {
        0
    }
}

struct Broker(Arc<Auth>, Arc<Node>);

impl Broker {
    fn new(settings: &str) -> Broker {
        Broker(
            Auth::new(&config(settings)).unwrap().unwrap(),
            Arc::default(),
        )
    }

    /// A broker that accepts the tokens of `Signer::new("k")`.
    fn with_key(settings: &str) -> Broker {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        write!(file, "{}", Signer::new("k").jwk()).unwrap();
        Broker::new(&format!(
            "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\n\
             auth_oauth2.signing_keys.k = {}\n{settings}",
            file.path().display()
        ))
    }

    fn attempt(&self, user: &str, secret: &str) -> Login {
        Login {
            host: self.1.clone(),
            protocol: Protocol::Amqp,
            user: user.to_owned(),
            secret: Some(secret.into()),
            peer: [127, 0, 0, 1].into(),
            vhost: None,
            client_id: None,
            is_remote: true,
        }
    }

    fn log_in(&self, user: &str, secret: &str) -> Result<Identity, Denial> {
        self.0.log_in_blocking(self.attempt(user, secret))
    }

    fn with_claims(&self, changes: Value) -> Result<Identity, Denial> {
        self.log_in("", &Signer::new("k").sign(&claims(changes)))
    }
}

fn reads(identity: &Identity, vhost: &str, queue: &str) -> bool {
    let request = AccessRequest::Resource(Resource::queue(vhost, queue), Permission::Read);
    identity.check(request).is_ok()
}

fn topic(key: &str) -> AccessRequest<'_> {
    AccessRequest::Topic(
        Resource::exchange("/", "x"),
        Permission::Write,
        key.as_bytes(),
    )
}

#[test]
fn node_with_only_stored_users_has_no_backends() {
    for text in [
        "",
        "auth_backends.1 = internal\nauth_ldap.servers.1 = unused",
    ] {
        assert!(Auth::new(&config(text)).unwrap().is_none());
    }
}

#[test]
fn unusable_settings_are_refused_by_name() {
    let oauth = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq";
    let ldap = "auth_backends.1 = ldap\nauth_ldap.servers.1 = localhost";
    for (base, line) in [
        (oauth, "auth_oauth2.jwks_uri = http://id.example/keys"),
        (ldap, "auth_ldap.queries.vhost_access = {constant, true"),
        (ldap, "auth_ldap.queries.tags = {constant, true}"),
        (ldap, "auth_ldap.dn_lookup_attribute = uid"),
        (
            "auth_backends.1 = http",
            "auth_http.user_path = ftp://u:s3cret@h/",
        ),
        (
            "auth_backends.1 = cache",
            "auth_cache.cached_backend = cache",
        ),
    ] {
        let error = Auth::new(&config(&format!("{base}\n{line}"))).unwrap_err();
        assert!(error.contains(line.split(' ').next().unwrap()), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[test]
fn expired_unsigned_forged_and_wrong_audience_tokens_are_refused() {
    let (broker, signer) = (Broker::with_key(""), Signer::new("k"));
    let valid = claims(json!({}));
    assert_eq!(
        broker
            .with_claims(json!({"aud": ["other", "mq"]}))
            .unwrap()
            .name(),
        "ann"
    );
    let signed = |changes| signer.sign(&claims(changes));
    let with_public_key_as_secret = {
        let signed = unsigned(&json!({"alg": "HS256", "kid": "k"}), &valid);
        let key =
            aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, signer.1.public_key().as_ref());
        format!(
            "{signed}.{}",
            BASE64.encode(aws_lc_rs::hmac::sign(&key, signed.as_bytes()))
        )
    };
    for (token, reason) in [
        (signed(json!({"exp": 1})), "expired"),
        (signed(json!({"exp": now_ms() / 1000 - 1})), "expired"),
        (signed(json!({"exp": null})), "no `exp`"),
        (signed(json!({"exp": "never"})), "no `exp`"),
        (signed(json!({"nbf": now_ms()})), "not valid yet"),
        (signed(json!({"aud": "mq2"})), "audience"),
        (signed(json!({"aud": null})), "audience"),
        (signed(json!({"sub": "rmq-internal"})), "reserved"),
        (
            unsigned(&json!({"alg": "none", "kid": "k"}), &valid) + ".",
            "not a signed token",
        ),
        (
            unsigned(&json!({"alg": "EdDSA", "kid": "k"}), &valid) + ".",
            "signature",
        ),
        (with_public_key_as_secret, "signature"),
        (
            Signer("k", Signer::new("other").1).sign(&valid),
            "signature",
        ),
        (Signer::new("other").sign(&valid), "key is unknown"),
    ] {
        let denial = broker.log_in(&token, &token).unwrap_err().to_string();
        assert!(
            denial.contains(reason) && !denial.contains("eyJ"),
            "{reason}: {denial}"
        );
    }
}

#[test]
fn each_resource_server_trusts_only_its_own_provider() {
    let other = Signer("k", Signer::new("other").1);
    let service = Service::start(json!({"keys": [other.jwk()]}).to_string());
    let broker = Broker::with_key(&format!(
        "auth_oauth2.resource_servers.b.oauth_provider_id = p\n\
         auth_oauth2.oauth_providers.p.jwks_uri = {}",
        service.url
    ));
    let scope = "mq.read:v/a b.read:v/b";
    let log_in = |signer: &Signer, aud: Value| {
        broker.log_in(
            "",
            &signer.sign(&claims(json!({"aud": aud, "scope": scope}))),
        )
    };
    let identity = log_in(&other, json!("b")).unwrap();
    assert!(reads(&identity, "v", "b") && !reads(&identity, "v", "a"));
    assert!(log_in(&Signer::new("k"), json!("mq")).is_ok());
    assert!(log_in(&Signer::new("k"), json!("b")).is_err());
    assert!(log_in(&other, json!("mq")).is_err() && log_in(&other, json!(["b", "mq"])).is_err());
}

#[test]
fn scopes_grant_permissions_and_claims_stay_text() {
    let scope =
        "mq.read:%2F/q-* mq.read:v/{sub}-* mq.write:*/x/a.* mq.tag:monitoring other.read:*/*";
    let identity = Broker::with_key("")
        .with_claims(json!({"sub": "*", "scope": scope}))
        .unwrap();
    assert_eq!(identity.tags(), ["monitoring"]);
    assert!(
        reads(&identity, "/", "q-1")
            && !reads(&identity, "/", "r")
            && !reads(&identity, "w", "q-1")
    );
    assert!(reads(&identity, "v", "*-1") && !reads(&identity, "v", "bob-1"));
    assert!(identity.check(topic("a.b")).is_ok() && identity.check(topic("b.a")).is_err());
    assert!(!identity.has_unresolved());
    let broker = Broker::with_key("auth_oauth2.scope_pattern_syntax = regex");
    let identity = broker
        .with_claims(json!({"sub": "a.c", "scope": "mq.read:v/{sub}-[0-9]+"}))
        .unwrap();
    assert!(
        reads(&identity, "v", "a.c-12")
            && !reads(&identity, "v", "abc-12")
            && !reads(&identity, "v", "a.c-1x")
    );
}

#[test]
fn scopes_come_from_further_claims_aliases_and_authorization_details() {
    let broker = Broker::with_key(
        "auth_oauth2.additional_scopes_key = realm.roles by_server\n\
         auth_oauth2.scope_aliases.reader = mq.read:v/a mq.read:v/b\n\
         auth_oauth2.preferred_username_claims.1 = email\nauth_oauth2.resource_server_type = broker",
    );
    let identity = broker.with_claims(json!({
        "email": "ann@example.org",
        "realm": {"roles": ["reader"]},
        "by_server": {"mq": "read:v/c", "other": "read:v/x"},
        "authorization": {"permissions": [{"scopes": ["mq.read:v/d"]}]},
        "authorization_details": [
            {"type": "broker", "locations": ["cluster:m*/vhost:v/queue:e", "cluster:other"], "actions": ["read"]},
            {"type": "other", "locations": "cluster:mq", "actions": "read"},
        ],
    }));
    let identity = identity.unwrap();
    assert_eq!(identity.name(), "ann@example.org");
    assert!(
        ["a", "b", "c", "d", "e"]
            .iter()
            .all(|queue| reads(&identity, "v", queue))
    );
    assert!(!reads(&identity, "v", "x"));
}

#[tokio::test]
async fn new_token_replaces_the_permissions_of_the_same_user_only() {
    let broker = Broker::with_key("");
    let identity = broker.with_claims(json!({"scope": "mq.read:v/a"})).unwrap();
    let attempt = |changes| broker.attempt("ann", &Signer::new("k").sign(&claims(changes)));
    let renewed = identity
        .renew(attempt(json!({"scope": "mq.read:v/b"})))
        .await
        .unwrap();
    assert!(reads(&renewed, "v", "b") && !reads(&renewed, "v", "a"));
    assert!(
        identity
            .renew(attempt(json!({"sub": "bob"})))
            .await
            .is_err()
    );
    assert!(identity.renew(attempt(json!({"exp": 1}))).await.is_err());
}

#[tokio::test]
async fn http_backend_gets_names_as_text_and_is_asked_once_for_each_check() {
    let service = Service::start("allow Management impersonator\n");
    let broker = Broker::new(&format!("auth_backends.1 = http\n{}", service.settings()));
    let identity = broker.log_in("a&tags=x #", "p=1").unwrap();
    assert_eq!(identity.tags(), ["impersonator", "management"]);
    assert!(identity.check(topic("k")).is_err() && identity.has_unresolved());
    identity.resolve().await.unwrap();
    assert!(identity.check(topic("k")).is_ok() && !identity.has_unresolved());
    let user = "a%26tags%3Dx%20%23";
    let check = format!(
        "/topic?username={user}&vhost=%2F&resource=topic&name=x&permission=write&routing_key=k\
         &variable_map.username={user}&variable_map.vhost=%2F&tags=impersonator%20management"
    );
    assert_eq!(
        service.take_requests(),
        [format!("/user?username={user}&password=p%3D1"), check]
    );
    for answer in ["deny s3cret", "allowed", "", "<html>s3cret"] {
        service.answer(answer);
        assert!(
            !broker
                .log_in("ann", "s3cret")
                .unwrap_err()
                .to_string()
                .contains("s3cret")
        );
    }
    let status = broker.0.status().remove(0);
    assert_eq!((status.allowed, status.refused, status.failed), (2, 1, 3));
}

#[test]
fn cache_reuses_answers_for_the_same_password_and_never_failures() {
    let service = Service::start("nonsense");
    let broker = Broker::new(&format!(
        "auth_backends.1 = cache\nauth_cache.cached_backend = http\nauth_cache.cache_ttl = 3600000\n{}",
        service.settings()
    ));
    assert!(broker.log_in("ann", "right").is_err());
    service.answer("allow");
    assert!(broker.log_in("ann", "right").is_ok());
    service.answer("deny");
    assert!(broker.log_in("ann", "right").is_ok());
    assert!(broker.log_in("ann", "wrong").is_err() && broker.log_in("annr", "ight").is_err());
    assert_eq!(service.take_requests().len(), 4);
    broker.0.clear_cache();
    assert!(broker.log_in("ann", "right").is_err());
}

#[test]
fn silent_backend_times_out_and_the_next_step_is_tried() {
    let (silent, service) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Service::start("allow"),
    );
    let broker = Broker::new(&format!(
        "auth_backends.1 = ldap\nauth_backends.2 = http\nauth_ldap.servers.1 = 127.0.0.1\n\
         auth_ldap.port = {}\nauth_ldap.timeout = 1\n{}",
        silent.local_addr().unwrap().port(),
        service.settings()
    ));
    assert!(broker.log_in("ann", "secret").is_ok());
    let failure = broker.0.status().remove(0).failure.unwrap();
    assert!(failure.contains("no answer within 1 ms"), "{failure}");
}

#[test]
fn authorizing_backend_must_know_the_user_too() {
    let service = Service::start("allow administrator");
    let chain = "auth_backends.1.authn = http\nauth_backends.1.authz = internal";
    let broker = Broker::new(&format!("{chain}\n{}", service.settings()));
    let denial = broker.log_in("ann", "secret").unwrap_err();
    assert_eq!(denial.to_string(), "user 'ann' - invalid credentials");
    assert_eq!(service.take_requests().len(), 1);
}

#[test]
fn guessed_passwords_are_throttled_and_tokens_are_not() {
    let broker = Broker::with_key("");
    let guess = |n: usize| {
        broker
            .log_in(["ann", "ANN "][n % 2], &n.to_string())
            .unwrap_err()
    };
    assert_eq!(
        (0..30).position(|n| guess(n) == Denial::Throttled),
        Some(20)
    );
    for exp in 0..30 {
        assert!(broker.with_claims(json!({"exp": exp})).is_err());
    }
    assert!(broker.with_claims(json!({})).is_ok());
}
