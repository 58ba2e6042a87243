//! The response of `GET doctor` is a list of node names, each with its findings.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub topic: String,
    pub is_fault: bool,
    /// Worth mentioning, but possibly intentional.
    #[serde(default)]
    pub is_note: bool,
    /// For a fault, this includes the remedy.
    pub text: String,
}

impl Finding {
    pub fn of(topic: &str, result: Result<String, String>) -> Finding {
        Finding {
            topic: topic.into(),
            is_fault: result.is_err(),
            is_note: false,
            text: result.unwrap_or_else(|why| why),
        }
    }

    pub fn note(topic: &str, text: String) -> Finding {
        Finding { is_note: true, ..Finding::of(topic, Ok(text)) }
    }
}
