//! Steps that delete something, in bulk or by name.

use super::User;
use super::set::config_map;
use crate::random_user::script::Expected;

/// Only the volumes of removed services may go.
pub fn prune_volumes(user: &mut User) -> Option<()> {
    user.script.run("skein volume prune -a -f");

    for storage in std::mem::take(&mut user.model.spare_storage) {
        for volume in storage.volumes(storage.max_replicas()) {
            user.model.volumes.remove(&volume);
        }
    }
    Some(())
}

pub fn prune_images(user: &mut User) -> Option<()> {
    user.script.run("skein image prune -a -f");

    let model = user.model.clone();
    user.model.tags.retain(|tag, _| model.is_in_a_recent_revision(tag));
    Some(())
}

/// The revision of the next rollback stays.
pub fn prune_revisions(user: &mut User) -> Option<()> {
    user.script.run("skein rollout prune -f");
    Some(())
}

pub fn prune_rest(user: &mut User) -> Option<()> {
    let command = user.choose(["system", "network", "builder", "container"])?;
    user.script.run(format!("skein {command} prune -f"));
    Some(())
}

/// A stack must not notice this, and the set's Deployment must be reported.
pub fn remove_tag(user: &mut User) -> Option<()> {
    let tag = user.choose(Vec::from_iter(user.model.tags.keys().cloned()))?;
    user.model.tags.remove(&tag);

    user.script.run_expecting(format!("skein rmi {tag}"), user.success_or_gone());
    Some(())
}

pub fn delete_config(user: &mut User) -> Option<()> {
    let current = &mut user.model.site.as_mut()?.current;
    if !std::mem::take(&mut current.has_config) {
        return None;
    }

    let line = format!("skein delete configmap {}", config_map(current.config));
    user.script.run_expecting(line, user.success_or_gone());
    Some(())
}

impl User {
    /// An earlier attempt may have succeeded without a response.
    fn success_or_gone(&self) -> Expected {
        if self.setting.has_faults { Expected::SuccessOr("not found") } else { Expected::Success }
    }
}
