//! The messages of etcd's package `etcdserverpb` that discovery uses, with only the fields it needs.

use prost::Message;

#[derive(Message)]
pub(super) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

#[derive(Message)]
pub(super) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}

#[derive(Message)]
pub(super) struct RangeRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    /// The first key after the range. If it is empty, the range is `key` alone.
    #[prost(string, tag = "2")]
    pub(super) range_end: String,
    #[prost(int64, tag = "3")]
    pub(super) limit: i64,
}

#[derive(Message)]
pub(super) struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<()>,
    #[prost(message, repeated, tag = "2")]
    pub(super) kvs: Vec<KeyValue>,
}

#[derive(Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "vec", tag = "5")]
    pub(super) value: Vec<u8>,
}

#[derive(Message)]
pub(super) struct PutRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
    /// 0 for a key that never expires.
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
}

#[derive(Message)]
pub(super) struct TxnRequest {
    #[prost(message, required, tag = "1")]
    pub(super) compare: Compare,
    #[prost(message, required, tag = "2")]
    pub(super) success: RequestOp,
}

/// A test for equality, which is the default of the omitted field `result`.
#[derive(Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(int64, optional, tag = "5")]
    create_revision: Option<i64>,
}

impl Compare {
    /// Holds if `key` does not exist.
    pub(super) fn is_absent(key: String) -> Compare {
        const TARGET_CREATE: i32 = 1;
        Compare {
            target: TARGET_CREATE,
            key,
            create_revision: Some(0),
        }
    }
}

#[derive(Message)]
pub(super) struct RequestOp {
    #[prost(message, required, tag = "2")]
    pub(super) request_put: PutRequest,
}

#[derive(Message)]
pub(super) struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    pub(super) ttl: i64,
}

/// Both `LeaseKeepAliveRequest` and `LeaseRevokeRequest`.
#[derive(Message)]
pub(super) struct LeaseRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

/// Both `LeaseGrantResponse` and `LeaseKeepAliveResponse`.
#[derive(Message)]
pub(super) struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
    /// Not positive if the lease has expired.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}
