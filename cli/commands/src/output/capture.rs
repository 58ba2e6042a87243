//! Collects what a command prints, so that the web console can run it and show its messages.

use std::sync::Arc;

use parking_lot::Mutex;

/// Older lines are dropped.
const KEPT_LINES: usize = 500;

tokio::task_local! {
    static CURRENT: Transcript;
}

/// The lines of standard output and standard error. Clones share them.
#[derive(Clone, Default)]
pub struct Transcript(Arc<Mutex<Vec<String>>>);

impl Transcript {
    /// Runs `work`, whose output goes here instead of to the terminal. That excludes tasks that it spawns.
    pub async fn record<T>(&self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self.clone(), work).await
    }

    pub fn lines(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    fn append(&self, text: &str) {
        let mut lines = self.0.lock();
        lines.extend(text.lines().map(String::from));

        let excess = lines.len().saturating_sub(KEPT_LINES);
        lines.drain(..excess);
    }
}

/// Adds whole lines to the current task's transcript. Returns whether it has one.
pub(super) fn intercept(bytes: &[u8]) -> bool {
    CURRENT.try_with(|transcript| transcript.append(&String::from_utf8_lossy(bytes))).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_recorded_work_is_intercepted() {
        let transcript = Transcript::default();
        let work = async {
            crate::output::print("one\ntwo\n");
            crate::output::styled_error_line("three");
        };
        transcript.record(work).await;

        assert!(!intercept(b"four\n"));
        assert_eq!(transcript.lines(), ["one", "two", "three"]);
    }
}
