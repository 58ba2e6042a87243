//! Runs several cases on one cluster, and reports a result for each.
//!
//! Forming a cluster takes longer than most cases, and nextest starts a process for each test, so cases that share a
//! cluster have to be part of one `#[test]`. A failed case does not stop the others. The test fails at the end, and
//! names every case that failed.

use std::thread::Builder;

use parking_lot::Mutex;
use testbed::clock;

/// If set, only the cases whose names contain its value are run.
const FILTER_VARIABLE: &str = "SKEIN_TEST_CASE";

/// A deferred call of a function that panics on failure.
pub struct Case<'a> {
    name: &'static str,
    body: Box<dyn FnOnce() + Send + 'a>,
}

/// Turns function calls into a list of [`Case`]s, each named after its function: `cases![first(world), second(world, 2)]`.
macro_rules! cases {
    ($($($function:ident)::+($($argument:expr),*)),* $(,)?) => {
        vec![$($crate::support::cases::Case::new(
            std::any::type_name_of_val(&$($function)::+),
            || $($function)::+($($argument),*),
        )),*]
    };
}
pub(crate) use cases;

impl<'a> Case<'a> {
    /// `path` starts with the crate's name, which is dropped as it is from the names of tests.
    pub fn new(path: &'static str, body: impl FnOnce() + Send + 'a) -> Case<'a> {
        let name = path.split_once("::").map_or(path, |(_, name)| name);
        Case { name, body: Box::new(body) }
    }

    fn run(self) -> Outcome {
        let Case { name, body } = self;
        let started = clock::now();

        // The thread catches a panic, and its name precedes the panic's message.
        let passed = clock::threads(|scope| {
            let thread = Builder::new().name(name.into()).spawn_scoped(scope, body).unwrap();
            thread.join().is_ok()
        });

        let verdict = if passed { "ok" } else { "FAILED" };
        eprintln!("test {name} ... {verdict} ({:.1} s)", started.elapsed().as_secs_f64());
        Outcome { name, passed }
    }
}

struct Outcome {
    name: &'static str,
    passed: bool,
}

/// Runs the cases one after another, and fails if any of them did.
#[track_caller]
pub fn run_in_order(cases: Vec<Case<'_>>) {
    run_stages([Stage::in_order(cases)]);
}

/// Cases that start in the listed order, with a limit on how many run at once.
pub struct Stage<'a> {
    concurrency: usize,
    cases: Vec<Case<'a>>,
}

impl<'a> Stage<'a> {
    pub fn in_order(cases: Vec<Case<'a>>) -> Stage<'a> {
        Stage::limited(1, cases)
    }

    pub fn concurrent(cases: Vec<Case<'a>>) -> Stage<'a> {
        Stage::limited(cases.len(), cases)
    }

    pub fn limited(concurrency: usize, cases: Vec<Case<'a>>) -> Stage<'a> {
        Stage { concurrency, cases }
    }

    fn run(self, filter: &str) -> Vec<Outcome> {
        let queue = Mutex::new(self.cases.into_iter().filter(|case| case.name.contains(filter)));
        // A function, so that the lock is released before the case runs.
        let next_case = || queue.lock().next();
        let outcomes = Mutex::new(Vec::new());

        clock::threads(|scope| {
            for _ in 0..self.concurrency {
                scope.spawn(|| {
                    while let Some(case) = next_case() {
                        let outcome = case.run();
                        outcomes.lock().push(outcome);
                    }
                });
            }
        });

        outcomes.into_inner()
    }
}

/// Runs each stage once the previous one has ended, and fails if any case did.
#[track_caller]
pub fn run_stages<'a>(stages: impl IntoIterator<Item = Stage<'a>>) {
    let filter = std::env::var(FILTER_VARIABLE).unwrap_or_default();

    let mut outcomes = Vec::new();
    for stage in stages {
        outcomes.extend(stage.run(&filter));
    }
    assert!(!outcomes.is_empty(), "no case has {filter:?} in its name");

    let failed: Vec<&str> =
        outcomes.iter().filter(|outcome| !outcome.passed).map(|outcome| outcome.name).collect();
    assert!(
        failed.is_empty(),
        "{} of {} cases failed, each with its message above:\n{}",
        failed.len(),
        outcomes.len(),
        failed.join("\n")
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes() {}

    fn fails(message: &str) {
        panic!("{message}");
    }

    fn results(stage: Stage<'_>, filter: &str) -> Vec<(&'static str, bool)> {
        let short_name = |name: &'static str| name.rsplit("::").next().unwrap();
        stage.run(filter).iter().map(|outcome| (short_name(outcome.name), outcome.passed)).collect()
    }

    #[test]
    fn failed_case_does_not_stop_later_ones() {
        let stage = Stage::in_order(cases![fails("on purpose"), passes()]);
        assert_eq!(results(stage, ""), [("fails", false), ("passes", true)]);
    }

    #[test]
    fn filter_selects_cases_by_name() {
        let stage = Stage::concurrent(cases![fails("not selected"), passes()]);
        assert_eq!(results(stage, "tests::passes"), [("passes", true)]);
    }
}
