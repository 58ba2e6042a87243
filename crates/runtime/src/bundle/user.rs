//! Resolves a container's user and groups. Names are looked up in the image's /etc/passwd and /etc/group,
//! with a size limit, and never in the host's.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use crate::spec::Security;
use images::read_in_root;

/// Real user databases are a few kilobytes (CVE-2026-47262: unbounded parsing of an image's files).
const MAX_DATABASE_BYTES: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("the image has no user named {0:?} in its /etc/passwd; use a numeric uid")]
    NoUser(String),
    #[error("the image has no group named {0:?} in its /etc/group; use a numeric gid")]
    NoGroup(String),
    #[error("cannot read the image's {file}: {source}")]
    Database { file: &'static str, source: io::Error },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: String,
}

struct PasswdEntry {
    name: String,
    uid: u32,
    gid: u32,
    home: String,
}

pub(crate) fn resolve(root: &OwnedFd, security: &Security, image_user: &str) -> Result<User, UserError> {
    let text = security.user.as_deref().unwrap_or(image_user);
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    let user = if user.is_empty() { "0" } else { user };
    let entry = find_user(&read_database(root, "/etc/passwd")?, user);
    let (uid, primary_gid) = match (&entry, user.parse()) {
        (Some(entry), _) => (entry.uid, entry.gid),
        (None, Ok(uid)) => (uid, 0),
        (None, Err(_)) => return Err(UserError::NoUser(user.to_owned())),
    };

    let groups = read_database(root, "/etc/group")?;
    let gid = match (security.group, group.filter(|group| !group.is_empty())) {
        (Some(gid), _) => gid,
        (None, Some(group)) => find_group(&groups, group)?,
        (None, None) => primary_gid,
    };

    // Otherwise a setgid program would drop the primary group, and with it any access that the group is denied.
    let mut gids = vec![gid];
    gids.extend(&security.supplementary_groups);
    for group in &security.added_groups {
        gids.push(find_group(&groups, group)?);
    }

    let mut home = "/".to_owned();
    if let Some(entry) = entry {
        gids.extend(memberships(&groups, &entry.name));
        home = entry.home;
    }

    gids.sort_unstable();
    gids.dedup();
    Ok(User { uid, gid, groups: gids, home })
}

fn read_database(root: &OwnedFd, file: &'static str) -> Result<String, UserError> {
    let bytes = read_in_root(root, Path::new(file), MAX_DATABASE_BYTES)
        .map_err(|source| UserError::Database { file, source })?;
    Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
}

/// Matches by name first, as Docker does, because a user may be named `1000`.
fn find_user(passwd: &str, name_or_uid: &str) -> Option<PasswdEntry> {
    let entries = || passwd.lines().filter_map(parse_passwd);
    let by_number = || name_or_uid.parse().ok().and_then(|uid: u32| entries().find(|entry| entry.uid == uid));
    entries().find(|entry| entry.name == name_or_uid).or_else(by_number)
}

/// A line is `name:password:uid:gid:comment:home:shell`.
fn parse_passwd(line: &str) -> Option<PasswdEntry> {
    let mut fields = line.split(':');
    let name = fields.next().filter(|name| !name.is_empty())?.to_owned();
    let uid = fields.nth(1)?.parse().ok()?;
    let gid = fields.next()?.parse().ok()?;
    let home = fields.nth(1).filter(|home| !home.is_empty()).unwrap_or("/").to_owned();
    Some(PasswdEntry { name, uid, gid, home })
}

/// A line is `name:password:gid:members`. Returns the name, the ID and the members.
fn parse_group(line: &str) -> Option<(&str, u32, &str)> {
    let mut fields = line.split(':');
    let name = fields.next().filter(|name| !name.is_empty())?;
    Some((name, fields.nth(1)?.parse().ok()?, fields.next().unwrap_or("")))
}

fn find_group(groups: &str, name_or_gid: &str) -> Result<u32, UserError> {
    let entry = groups.lines().filter_map(parse_group).find(|(name, ..)| *name == name_or_gid);
    let gid = entry.map(|(_, gid, _)| gid).or_else(|| name_or_gid.parse().ok());
    gid.ok_or_else(|| UserError::NoGroup(name_or_gid.to_owned()))
}

fn memberships(groups: &str, user: &str) -> Vec<u32> {
    let gid_if_member =
        |(_, gid, members): (_, u32, &str)| members.split(',').any(|name| name == user).then_some(gid);
    groups.lines().filter_map(parse_group).filter_map(gid_if_member).collect()
}
