//! Fuzz target for scenario files: no input may cause a panic, an error names a line of the file, and the steps of
//! an accepted file are in order.

use std::path::Path;

use api::manifest::fuzzing::Target;

use crate::file::{Scenario, Site};

pub const TARGETS: &[Target] = &[("scenario", scenarios, check)];

fn scenarios() -> Vec<Vec<u8>> {
    let texts = [
        "name: a\nnodes: 3\nsetup: [skein run -d 'a b']\nprobes:\n  - {name: a, http: 'http://any-node:80/', expect: b, every: 50ms}\n\
         timeline:\n  - {at: 2s, do: kill leader}\n  - {at: 1m5s, do: start}\nduration: 2m\nbudget: {total: 5s, longest: 1s}\n",
        "probes:\n- &p {name: a, tcp: 'host1:80', timeout: 1s}\n- {name: b, command: 'true'}\n\
         timeline:\n- at: 0\n  do: partition host1 host2,host3\n- at: 1s\n  do: heal\n- {at: 2s, do: drain follower}\n",
    ];

    texts.map(Vec::from).into()
}

fn check(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes).replace('\r', "\n");
    match Scenario::parse(&text, "fuzz", Path::new("/nonexistent"), &Site::testbed(None)) {
        Err(error) if error.line > text.lines().count() + 1 => Err(format!("no such line: {error:?}")),
        Err(_) => Ok(false),
        Ok(scenario) => {
            let times = scenario.timeline.iter().map(|step| step.at).chain([scenario.duration]);
            if times.is_sorted() { Ok(true) } else { Err("the steps are not in order".into()) }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_are_valid() {
        for seed in super::scenarios() {
            assert_eq!(super::check(&seed), Ok(true), "{}", String::from_utf8_lossy(&seed));
        }
    }
}
