//! The list of join tokens.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// An item of the response of `GET tokens`, and of a revocation. The token itself is not stored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JoinTokenInfo {
    /// The start of its secret's hash.
    pub id: String,
    pub expires: Timestamp,
    pub no_voter: bool,
}

impl JoinTokenInfo {
    /// The hex digits of a secret's hash that identify its token.
    pub const ID_DIGITS: usize = 12;

    pub fn is_id(text: &str) -> bool {
        text.len() == Self::ID_DIGITS && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    }
}
