//! Prints the warning that the credential expires soon. Every response has it, and a command prints it once.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use api::skein_v1::EXPIRY_WARNING_PREFIX;
use hyper::header::{HeaderMap, WARNING};

static IS_SILENCED: AtomicBool = AtomicBool::new(false);

/// For a command whose output the warning would disturb.
pub fn silence() {
    IS_SILENCED.store(true, Relaxed);
}

pub(super) fn matches(warning: &str) -> bool {
    warning.starts_with(EXPIRY_WARNING_PREFIX)
}

pub(super) fn print_once(headers: &HeaderMap) {
    let warnings = headers.get_all(WARNING).iter().filter_map(|value| value.to_str().ok());

    if let Some(text) = warnings.map(super::warning_text).find(|text| matches(text))
        && !IS_SILENCED.swap(true, Relaxed)
    {
        crate::output::warn(&text);
    }
}
