//! Adds a misdeed that the model does not know of, to show that a check notices it.

use super::checks::Check;
use super::script::{Action, Command, Expected, Script};
use crate::cluster::BUSYBOX;

/// Changes the last action that the check concerns.
pub fn apply(check: Check, script: &mut Script) {
    let Some(index) = script.0.iter().rposition(|action| is_concerned(check, action)) else { return };
    let run = |line: String| Action::Run(Command { line, result: Expected::Success });

    let misdeed = match &mut script.0[index] {
        Action::Restart(expectations) if check == Check::OneWriter => {
            let mut mounts =
                expectations.iter().filter_map(|own| Some((&own.label, own.marks.keys().next()?)));
            let Some(((key, value), volume)) = mounts.next() else { return };

            let node =
                format!("$(skein get pods -l {key}={value} -o 'jsonpath={{.items[0].spec.nodeName}}')");
            let line = "for n in 1 2; do echo 00000000 $n >>/data/records; sleep 2; done";
            run(format!("skein run --rm --node {node} -v {volume}:/data {BUSYBOX} sh -c '{line}'"))
        }
        Action::Restart(expectations) => {
            let Some(name) = expectations.first().map(|expectation| &expectation.deployment) else { return };
            run(format!("skein set env deployment/{name} CONFIG=0 && skein rollout status deployment/{name}"))
        }
        Action::Kept { tags, .. } => run(format!("skein rmi -f {}", tags.join(" "))),
        Action::Preview(command) => return command.line.push_str(" && skein delete deployment base"),
        Action::Run(command) => return command.line = "true".into(),
        _ => return,
    };

    script.0.insert(index, misdeed);
}

fn is_concerned(check: Check, action: &Action) -> bool {
    match (check, action) {
        (Check::Returns | Check::OneWriter, Action::Restart(_))
        | (Check::Kept, Action::Kept { .. })
        | (Check::DryRun, Action::Preview(_)) => true,
        (Check::ExitCode, Action::Run(command)) => command.line.contains("stack deploy"),
        _ => false,
    }
}
