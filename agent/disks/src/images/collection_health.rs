//! Decides when this node's failures to delete image data have lasted long enough to be reported. Does no I/O.

/// A failure is reported if the retry fails too.
const FAILURE_GRACE_MS: u64 = 20_000;
/// Builds and unpacking are normal, and end by themselves.
const BUSY_GRACE_MS: u64 = 3_600_000;
const BUSY_GRACE_UNDER_PRESSURE_MS: u64 = 300_000;
/// An event expires after an hour.
const REPEAT_MS: u64 = 3_000_000;

/// Why a collection did not delete all that it should.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    Busy(String),
    Failure(String),
}

#[derive(Debug)]
struct Streak {
    since_ms: u64,
    /// The time of its first failure.
    failing_since_ms: Option<u64>,
    /// Then an ordinary collection, which deletes less, does not end it.
    is_under_pressure: bool,
    report: Option<Report>,
}

#[derive(Debug)]
struct Report {
    message: String,
    sent_ms: u64,
}

/// The collections since the last complete one.
#[derive(Debug, Default)]
pub struct CollectionHealth(Option<Streak>);

impl CollectionHealth {
    /// Returns the message of an event, if one is due.
    pub fn obstructed(
        &mut self,
        now_ms: u64,
        obstacle: &Obstacle,
        is_under_pressure: bool,
    ) -> Option<String> {
        let new_streak = Streak { since_ms: now_ms, failing_since_ms: None, is_under_pressure, report: None };
        let streak = self.0.get_or_insert(new_streak);
        streak.is_under_pressure |= is_under_pressure;

        let (reason, lasting_from_ms) = match obstacle {
            Obstacle::Failure(reason) => {
                (reason, *streak.failing_since_ms.get_or_insert(now_ms) + FAILURE_GRACE_MS)
            }
            Obstacle::Busy(reason) => {
                let grace_ms =
                    if streak.is_under_pressure { BUSY_GRACE_UNDER_PRESSURE_MS } else { BUSY_GRACE_MS };
                (reason, streak.since_ms + grace_ms)
            }
        };
        if now_ms < lasting_from_ms {
            return None;
        }

        let message = format!("unneeded image data is not being deleted: {reason}");
        if let Some(report) = streak.report.as_mut().filter(|report| now_ms < report.sent_ms + REPEAT_MS) {
            report.message = message;
            return None;
        }

        streak.report = Some(Report { message: message.clone(), sent_ms: now_ms });
        Some(message)
    }

    pub fn completed(&mut self, is_under_pressure: bool) {
        self.0.take_if(|streak| is_under_pressure || !streak.is_under_pressure);
    }

    /// An obstacle that ordinary collections meet too begins a new streak.
    pub fn pressure_ended(&mut self) {
        self.0.take_if(|streak| streak.is_under_pressure);
    }

    /// The message about a lasting obstacle, while there is one.
    pub fn problem(&self) -> Option<String> {
        Some(self.0.as_ref()?.report.as_ref()?.message.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacle_is_reported_once_it_lasts_and_repeated_before_its_event_expires() {
        let busy = Obstacle::Busy("a build".into());
        for (obstacle, is_under_pressure, grace_ms) in [
            (&Obstacle::Failure("EIO".into()), false, FAILURE_GRACE_MS),
            (&busy, false, BUSY_GRACE_MS),
            (&busy, true, BUSY_GRACE_UNDER_PRESSURE_MS),
        ] {
            let mut health = CollectionHealth::default();
            let states = [0, grace_ms - 1, grace_ms, grace_ms + 1, grace_ms + REPEAT_MS].map(|now_ms| {
                let event = health.obstructed(now_ms, obstacle, is_under_pressure);
                (event.is_some(), health.problem().is_some())
            });
            assert_eq!(states, [(false, false), (false, false), (true, true), (false, true), (true, true)]);

            health.completed(is_under_pressure);
            assert_eq!(health.problem(), None);
        }
    }

    #[test]
    fn ordinary_collection_does_not_hide_a_failure_under_pressure() {
        let mut health = CollectionHealth::default();
        for now_ms in [0, FAILURE_GRACE_MS] {
            health.obstructed(now_ms, &Obstacle::Failure("EIO".into()), true);
            health.completed(false);
        }
        assert!(health.problem().is_some());

        health.pressure_ended();
        assert_eq!(health.problem(), None);
    }
}
