//! Checks that containers get their AppArmor profile. They run without it too, so its absence is only a note.

use runtime::apparmor::{self, AppArmorError, DEFAULT_PROFILE};

use super::Finding;

/// Blocks. It loads the profile as the start of a container would.
pub(super) fn examine() -> Option<Finding> {
    apparmor::is_enabled().then(|| finding(apparmor::ensure_default()))
}

fn finding(load_result: Result<(), AppArmorError>) -> Finding {
    match load_result {
        Ok(()) => Finding::of("apparmor", Ok(format!("containers run under the profile {DEFAULT_PROFILE}"))),
        Err(error) => Finding::note(
            "apparmor",
            format!(
                "the host's profiles may confine programs in containers, because {DEFAULT_PROFILE} cannot be loaded: {error}"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_that_cannot_be_loaded_is_a_note_with_the_cause() {
        let note = finding(Err(AppArmorError::NoParser));

        assert!(note.is_note && !note.is_fault);
        assert!(note.text.ends_with(&portable::packages::Package::AppArmor.advice()), "{}", note.text);
    }
}
