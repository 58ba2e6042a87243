//! What a user can hold on a node, and how much of it (docs/reference/limits.md).

use std::fmt;

use agent_cores::budget::{Limits, Scope};
use api::errors::ApiError;

use crate::config::UserLimits;

/// A node's limits, in those of one user.
const NODE_COUNT_FACTOR: u64 = 8;
const NODE_MEMORY_FACTOR: u64 = 4;
/// A typical object takes this many times as much memory as its text.
const DECODED_FACTOR: u64 = 8;
/// One in this many of a user's streams may be paused.
const PAUSED_STREAMS_DIVISOR: u64 = 16;
const MAX_PENDING_REFUSALS: u64 = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Counted apart from writes, so that an admission webhook can read as the user whose writes wait for it.
    Reads,
    Writes,
    Watches,
    /// Logs, sessions, proxied requests and downloads.
    Streams,
    /// Streams whose client does not read. The buffers behind each are full.
    PausedStreams,
    Connections,
    /// Responses with 429 that are delayed or unread.
    PendingRefusals,
    /// The bodies of requests in flight. They never wait for responses, which may wait for them.
    RequestBytes,
    /// An estimate of the objects that those bodies become.
    DecodedBytes,
    /// What was built for a client and has not reached the kernel.
    ResponseBytes,
}

impl Resource {
    /// In the order of the variants.
    pub const ALL: [Resource; 10] = [
        Resource::Reads,
        Resource::Writes,
        Resource::Watches,
        Resource::Streams,
        Resource::PausedStreams,
        Resource::Connections,
        Resource::PendingRefusals,
        Resource::RequestBytes,
        Resource::DecodedBytes,
        Resource::ResponseBytes,
    ];

    /// The label in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Reads => "reads",
            Resource::Writes => "writes",
            Resource::Watches => "watches",
            Resource::Streams => "streams",
            Resource::PausedStreams => "paused_streams",
            Resource::Connections => "connections",
            Resource::PendingRefusals => "pending_refusals",
            Resource::RequestBytes => "request_bytes",
            Resource::DecodedBytes => "decoded_bytes",
            Resource::ResponseBytes => "response_bytes",
        }
    }

    pub fn is_memory(self) -> bool {
        matches!(self, Resource::RequestBytes | Resource::DecodedBytes | Resource::ResponseBytes)
    }

    pub(super) fn limits(self, limits: UserLimits) -> Limits {
        let per_user = match self {
            Resource::Reads | Resource::Writes => limits.requests,
            Resource::Watches => limits.watches,
            Resource::Streams => limits.streams,
            Resource::PausedStreams => limits.streams.div_ceil(PAUSED_STREAMS_DIVISOR),
            Resource::Connections => limits.connections,
            Resource::PendingRefusals => MAX_PENDING_REFUSALS,
            Resource::RequestBytes | Resource::ResponseBytes => limits.memory_bytes,
            Resource::DecodedBytes => limits.memory_bytes.saturating_mul(DECODED_FACTOR),
        };
        if per_user == 0 {
            return Limits::NONE;
        }

        let factor = if self.is_memory() { NODE_MEMORY_FACTOR } else { NODE_COUNT_FACTOR };
        Limits { per_user, per_node: per_user.saturating_mul(factor) }
    }
}

/// A limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    pub resource: Resource,
    pub scope: Scope,
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (excess, flag) = match self.resource {
            Resource::Reads => ("too many reads in flight", "requests"),
            Resource::Writes => ("too many writes in flight", "requests"),
            Resource::PendingRefusals => ("too many refused requests", "requests"),
            Resource::Watches => ("too many watches", "watches"),
            Resource::Streams => ("too many logs, sessions and downloads", "streams"),
            Resource::PausedStreams => ("too many unread logs and downloads", "streams"),
            Resource::Connections => ("too many connections", "connections"),
            Resource::RequestBytes => ("too much data in requests", "memory"),
            Resource::DecodedBytes => ("too many large objects in requests", "memory"),
            Resource::ResponseBytes => ("too much unread data in responses", "memory"),
        };
        let holder = match self.scope {
            Scope::User => "this user has",
            Scope::Node => "all users together have",
        };

        write!(
            formatter,
            "{holder} {excess} on this node: try again later, or raise the agent's --max-user-{flag}"
        )
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> ApiError {
        ApiError::TooManyRequests(refusal.to_string())
    }
}
