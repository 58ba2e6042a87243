//! Steps that update the stack under protection, and undo that. A node is killed in a random phase of each.

use rand::RngExt;

use super::{Quality, User, data};
use crate::random_user::model::STACK;
use crate::random_user::script::{Action, Expected};

const UPDATE_PHASES: [&str; 5] = ["pulling", "copying", "stopping", "saving", "starting"];
const ROLLBACK_PHASES: [&str; 4] = ["discarding", "savingDiscarded", "restoring", "reverting"];
const UNDO_PHASES: [&str; 5] = ["copying", "stopping", "saving", "restoring", "starting"];

impl User {
    /// Builds a version for a service that has pods, and returns the command that deploys it.
    fn prepare_update(&mut self, quality: Quality) -> Option<String> {
        let name = self.choose_service(|service| service.replicas > 0)?;
        data::configure_backups(self);

        self.build_missing_images();
        self.build(&self.model.services[&name].tag.clone(), quality);
        self.write_compose_file();

        Some(self.deploy_line() + " --protected")
    }

    /// Starts a command, and kills a node in one of these phases. A short phase may pass unseen, so a later one will do.
    fn interrupt(&mut self, line: &str, phases: &[&str]) -> Option<()> {
        let first = self.rng.random_range(0..phases.len());
        let phases = phases[first..].join("|");
        let node = self.choose(self.model.nodes.clone())?;

        let status =
            format!("skein stack update {STACK} --status -o json | sed -n '/^  .update.:/,/^  }}/p'");
        let is_reached = format!("{status} | grep -Eq 'phase.: .({phases})\\b|endedAt.: .2'");
        self.script.run_expecting(format!("{line} --detach"), Expected::SuccessOr("is being updated"));
        self.script.run(format!("for _ in $(seq 3000); do {is_reached} && break; done"));

        self.script.push(Action::Fault(format!("kill {node}")));
        self.script.push(Action::Fault(format!("start {node}")));
        self.script.run_expecting(format!("skein stack update {STACK} --wait"), Expected::SuccessOr("The "));
        Some(())
    }

    fn check_and_mark(&mut self) {
        self.script.push(Action::Restored(self.model.stack_expectations()));
        self.mark();
    }
}

pub fn update(user: &mut User) -> Option<()> {
    let line = user.prepare_update(Quality::Good)?;
    user.interrupt(&line, &UPDATE_PHASES)?;

    // The kill may have aborted it.
    user.script.run(line);
    user.follow_file();
    forget_history(user);

    user.check_and_mark();
    Some(())
}

pub fn update_broken(user: &mut User) -> Option<()> {
    let line = user.prepare_update(Quality::Broken)?;
    user.interrupt(&line, &[&UPDATE_PHASES[..], &ROLLBACK_PHASES].concat())?;

    forget_history(user);
    user.check_and_mark();
    Some(())
}

pub fn undo_update(user: &mut User) -> Option<()> {
    let earlier = user.model.clone();
    update(user)?;

    let with_data = user.rng.random_bool(0.5);
    let line = format!("skein stack undo {STACK} --yes --{}-data", if with_data { "with" } else { "keep" });
    user.interrupt(&line, &UNDO_PHASES)?;
    user.script.run_expecting(line, Expected::SuccessOr("no protected update"));

    for (name, service) in &mut user.model.services {
        service.running.clone_from(&earlier.services[name].running);
    }
    if with_data {
        user.model.volumes = earlier.volumes;
    }

    user.check_and_mark();
    Some(())
}

/// A rollback reorders the revisions.
fn forget_history(user: &mut User) {
    for service in user.model.services.values_mut() {
        service.previous = None;
    }
}
