//! Steps that move, back up and restore volumes.

use super::User;
use crate::random_user::script::{Action, Expected};

/// Each further backup makes one expire.
const KEPT_BACKUPS: usize = 2;

pub fn move_volume(user: &mut User) -> Option<()> {
    let volume = user.choose(Vec::from_iter(user.model.volumes.keys().cloned()))?;
    let node = user.choose(user.model.nodes.clone())?;

    user.script.run_expecting(format!("skein volume move {volume} {node}"), Expected::SuccessOr("already"));
    Some(())
}

pub fn configure_backups(user: &mut User) {
    if user.model.backups.is_empty() {
        let flags = format!(
            "--repository $PWD/repository --node host1 --every off --keep {KEPT_BACKUPS} --max-pause 20s"
        );
        user.script.run(format!("echo password | skein backup configure --password-file - {flags}"));
    }
}

pub fn back_up(user: &mut User) -> Option<()> {
    if user.model.volumes.is_empty() {
        return None;
    }

    configure_backups(user);

    let number = user.model.next_number();
    let id = format!("grep -o '[0-9]*-[0-9]*-[0-9a-f]*' output | head -1 >backup-{number}");
    user.script.run(format!("skein backup create >output && {id} && sync backup-{number}"));
    user.model.backups.insert(number, user.model.volumes.clone());

    // A repeated command makes further backups.
    let known_count = if user.setting.has_faults { 1 } else { KEPT_BACKUPS };
    if user.model.backups.len() > known_count {
        user.model.backups.pop_first();
    }

    user.mark();
    Some(())
}

/// The backups' copies of the volumes that still exist.
fn copies(user: &User) -> Vec<(u32, String)> {
    let backups = user.model.backups.iter();
    let copies = backups.flat_map(|(number, marks)| marks.keys().map(|volume| (*number, volume.clone())));

    copies.filter(|(_, volume)| user.model.volumes.contains_key(volume)).collect()
}

fn restore_copy(user: &mut User, (backup, volume): (u32, String)) {
    user.script.run(format!("skein volume restore --yes --backup $(cat backup-{backup}) {volume}"));

    let marks = user.model.backups[&backup][&volume].clone();
    user.model.volumes.insert(volume, marks);
    user.script.push(Action::Restored(user.model.stack_expectations()));
}

pub fn restore(user: &mut User) -> Option<()> {
    let copy = user.choose(copies(user))?;
    restore_copy(user, copy);
    Some(())
}

/// Restores one volume from each backup, a mounted one if there is any.
pub fn restore_all(user: &mut User) {
    let mounted = user.model.mounted_volumes();

    for backup in Vec::from_iter(user.model.backups.keys().copied()) {
        let own_copies = copies(user).into_iter().filter(|(number, _)| *number == backup);
        if let Some(copy) = own_copies.max_by_key(|(_, volume)| mounted.contains(volume)) {
            restore_copy(user, copy);
        }
    }
}
