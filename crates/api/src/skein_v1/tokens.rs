//! The list of join tokens.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// An item of the response of `GET tokens`. The token itself is not stored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JoinTokenInfo {
    /// The start of its secret's hash.
    pub id: String,
    pub expires: Timestamp,
    pub no_voter: bool,
}
