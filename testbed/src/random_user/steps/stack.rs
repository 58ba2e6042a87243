//! Steps that change the stack.

use std::fmt::Write;

use rand::RngExt;

use super::{Quality, User};
use crate::random_user::model::{Revision, STACK, Service, Storage};
use crate::random_user::script::{Action, Expected};

const MAX_SERVICES: usize = 3;
const REPLICATED_SIZE: &str = "64Mi";

impl User {
    pub(super) fn choose_service(&mut self, is_suitable: fn(&Service) -> bool) -> Option<String> {
        let suitable = self.model.services.iter().filter(|(_, service)| is_suitable(service));
        self.choose(Vec::from_iter(suitable.map(|(name, _)| name.clone())))
    }

    fn new_service_name(&mut self) -> String {
        // The letter decides the order in which a deploy handles its services.
        let letter = self.rng.random_range('a'..='z');
        format!("{letter}{}", self.model.next_number())
    }

    pub(super) fn write_compose_file(&mut self) {
        let mut services = String::from("services:\n");
        let mut volumes = String::new();

        for (name, Service { tag, config, replicas, storage, .. }) in &self.model.services {
            let _ = writeln!(services, "  {name}:\n    image: {tag}\n    environment: {{CONFIG: {config}}}");
            let _ = writeln!(
                services,
                "    healthcheck: {{test: test -e /ready, interval: 1h, start_interval: 1s, start_period: 10m}}"
            );
            let _ = writeln!(
                services,
                "    deploy: {{replicas: {replicas}, update_config: {{failure_action: rollback}}}}"
            );

            let (volume, slot) = match storage {
                Storage::None => continue,
                Storage::Named(volume) => (volume, ""),
                Storage::Slots(prefix) => (prefix, "{{.Task.Slot}}"),
            };
            let _ = writeln!(services, "    volumes: ['{volume}:/data']");
            let _ = writeln!(volumes, "  {volume}: {{name: '{volume}{slot}'}}");
        }

        let heading = if volumes.is_empty() { "" } else { "volumes:\n" };
        self.script.write("compose.yaml", &format!("{services}{heading}{volumes}"));
    }

    pub(super) fn deploy_line(&self) -> String {
        let flags = if self.setting.is_replicated {
            format!(" --replicate-volumes {REPLICATED_SIZE}")
        } else {
            String::new()
        };
        format!("skein stack deploy --wait{flags} {STACK}")
    }

    /// Notes that each service whose tag names a good version runs what the file says.
    pub(super) fn follow_file(&mut self) {
        for service in self.model.services.values_mut() {
            let Some(version) = self.model.tags.get(&service.tag).copied() else { continue };

            let deployed = Some(Revision { tag: service.tag.clone(), version, config: service.config });
            if service.running != deployed {
                service.previous = std::mem::replace(&mut service.running, deployed);
            }
        }
    }

    pub(super) fn build_missing_images(&mut self) {
        for tag in Vec::from_iter(self.model.services.values().map(|service| service.tag.clone())) {
            self.build_if_missing(&tag);
        }
    }

    fn deploy(&mut self) {
        self.deploy_with("");
    }

    fn deploy_with(&mut self, flags: &str) {
        self.build_missing_images();
        self.write_compose_file();
        self.change(self.deploy_line() + flags);

        self.follow_file();
        self.script.push(Action::Reached(self.model.stack_expectations()));
        self.mark();
    }
}

pub fn add_service(user: &mut User) -> Option<()> {
    if user.model.services.len() == MAX_SERVICES {
        return None;
    }

    let number = user.model.next_number();
    let new_storage =
        [Storage::None, Storage::Named(format!("data{number}")), Storage::Slots(format!("slot{number}-"))];
    let storage = user.model.spare_storage.pop().or_else(|| user.choose(new_storage))?;

    // Only a slot above the first can be scaled away.
    let replicas = user.rng.random_range(2..=3).min(storage.max_replicas());

    let service =
        Service { tag: user.new_tag(), config: number, replicas, storage, running: None, previous: None };
    let name = user.new_service_name();
    user.model.services.insert(name, service);

    user.deploy();
    Some(())
}

/// A new version under the old or a new tag, a new configuration, or no change at all.
pub fn deploy(user: &mut User) -> Option<()> {
    let name = user.choose_service(|_| true)?;
    let mut service = user.model.services[&name].clone();

    match user.rng.random_range(0..5) {
        0 | 1 => user.build(&service.tag, Quality::Good),
        2 => service.tag = user.new_tag(),
        3 => service.config = user.model.next_number(),
        _ => {}
    }

    user.model.services.insert(name, service);

    // Later deploys remember the setting.
    let flags = user.choose(["", "", " --hold 20s", " --hold off"])?;
    user.deploy_with(flags);
    Some(())
}

/// One service crashes and is rolled back, perhaps while the others start slowly.
pub fn deploy_broken(user: &mut User) -> Option<()> {
    let name = user.choose_service(|service| service.replicas > 0)?;
    let are_others_slow = user.rng.random_bool(0.5);
    user.build_missing_images();

    let good_tag = user.model.services[&name].tag.clone();
    if user.rng.random_bool(0.5) {
        user.model.services.get_mut(&name)?.tag = user.new_tag();
    }

    for (other, Service { tag, .. }) in user.model.services.clone() {
        if other == name {
            user.build(&tag, Quality::Broken);
        } else if are_others_slow {
            user.build(&tag, Quality::Slow);
        }
    }

    user.write_compose_file();
    user.script.run_expecting(user.deploy_line(), Expected::Failure(" back"));
    for service in Vec::from_iter(user.model.services.keys().cloned()) {
        // That command fails while the rollback has not begun.
        let status = format!("skein rollout status deployment/{STACK}-{service}");
        user.script.run(format!("timeout 180 sh -c 'until {status}; do sleep 1; done'"));
    }

    user.follow_file();

    let service = user.model.services.get_mut(&name)?;
    service.tag = good_tag;
    service.previous = None;

    user.script.push(Action::Reached(user.model.stack_expectations()));
    Some(())
}

pub fn rename(user: &mut User) -> Option<()> {
    let old_name = user.choose_service(|_| true)?;
    let service = user.model.services.remove(&old_name)?;

    let name = user.new_service_name();
    user.model.services.insert(name, Service { running: None, previous: None, ..service });

    user.deploy();
    Some(())
}

/// The file gets the new number too.
pub fn scale(user: &mut User) -> Option<()> {
    let name = user.choose_service(|_| true)?;
    let Service { replicas: old_count, storage, .. } = user.model.services[&name].clone();

    // A service without pods is the one that looks unused.
    let highest_count = if old_count > 0 && user.rng.random_bool(0.5) { 0 } else { storage.max_replicas() };
    let replicas = user.choose((0..=highest_count).filter(|count| *count != old_count))?;

    user.model.services.get_mut(&name)?.replicas = replicas;
    user.script.run(format!("skein stack scale {STACK} {name}={replicas}"));
    user.script.run(format!("skein rollout status deployment/{STACK}-{name} --timeout 5m"));

    user.mark();
    Some(())
}

pub fn remove_service(user: &mut User) -> Option<()> {
    if user.model.services.len() < 2 {
        return None;
    }

    let name = user.choose_service(|_| true)?;
    let Service { storage, .. } = user.model.services.remove(&name)?;
    if storage != Storage::None {
        user.model.spare_storage.push(storage);
    }

    user.deploy();
    Some(())
}

/// Removes the stack, and deploys it again at once.
pub fn recreate(user: &mut User) -> Option<()> {
    user.choose_service(|_| true)?;
    user.build_missing_images();
    user.script.run_expecting(format!("skein stack rm {STACK}"), Expected::SuccessOr("no stack"));

    for service in user.model.services.values_mut() {
        service.running = None;
        service.previous = None;
    }

    user.deploy();
    Some(())
}

pub fn undo(user: &mut User) -> Option<()> {
    let name = user.choose_service(|service| service.previous.is_some())?;
    let service = user.model.services.get_mut(&name)?;
    std::mem::swap(&mut service.running, &mut service.previous);

    super::undo(user, &format!("{STACK}-{name}"));
    user.script.push(Action::Reached(user.model.stack_expectations()));
    Some(())
}
