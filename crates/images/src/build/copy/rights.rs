//! Parses `--chown` and `--chmod`. Names are resolved with the image's user database, never the host's.

use std::path::Path;

use crate::build::StepError;
use crate::files::read_bounded;
use crate::layer::view::Node;

const MAX_DATABASE_BYTES: u64 = 1 << 20;

/// Parses `USER[:GROUP]`. The group defaults to the user's primary group, or to the UID for a numeric user.
pub fn owner(root: &Node, text: &str) -> Result<(u32, u32), StepError> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let user = if user.is_empty() { "0" } else { user };
    let (uid, primary_gid) = look_up_ids(root, "/etc/passwd", user)?;
    if group.is_empty() {
        return Ok((uid, primary_gid));
    }

    let (gid, _) = look_up_ids(root, "/etc/group", group)?;
    Ok((uid, gid))
}

/// Looks up `name` in a passwd or group file and returns the third and fourth fields (the IDs).
fn look_up_ids(root: &Node, file: &str, name: &str) -> Result<(u32, u32), StepError> {
    if name == "root" {
        return Ok((0, 0));
    }
    if let Ok(number) = name.parse() {
        return Ok((number, number));
    }

    let bytes = match root.resolve(Path::new(file))? {
        (_, Some(node)) => read_bounded(node.open()?, MAX_DATABASE_BYTES)?,
        (_, None) => Vec::new(),
    };

    let ids = String::from_utf8_lossy(&bytes).lines().find_map(|line| {
        // A line is `NAME:PASSWORD:ID:…`, and the password is skipped.
        let mut fields =
            line.strip_prefix(name)?.strip_prefix(':')?.split(':').skip(1).map(|field| field.parse().ok());
        Some((fields.next()??, fields.next().flatten().unwrap_or(0)))
    });

    Ok(ids
        .ok_or(format!("the image has no {name} in {file}: add it before this step, or use a numeric ID"))?)
}

/// Applies an octal or symbolic chmod expression to `old_mode`.
pub fn mode(text: &str, old_mode: u32) -> Option<u32> {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    }

    // `X` applies only to directories and to files that somebody can already execute.
    let conditional_execute =
        if old_mode & libc::S_IFMT == libc::S_IFDIR || old_mode & 0o111 != 0 { 0o111 } else { 0 };
    let bits = |letters: &str, table: &[(char, u32)]| {
        letters.chars().try_fold(0, |sum, letter| {
            Some(sum | table.iter().find(|(candidate, _)| *candidate == letter)?.1)
        })
    };

    text.split(',').try_fold(old_mode & 0o7777, |mode, clause| {
        let (who, what) = clause.split_at(clause.find(['+', '-', '='])?);
        let (operator, letters) = what.split_at(1);

        let classes = [('u', 0o4700), ('g', 0o2070), ('o', 0o1007), ('a', 0o7777)];
        let mask = bits(if who.is_empty() { "a" } else { who }, &classes)?;

        let flags = [
            ('r', 0o444),
            ('w', 0o222),
            ('x', 0o111),
            ('X', conditional_execute),
            ('s', 0o6000),
            ('t', 0o1000),
        ];
        let permissions = mask & bits(letters, &flags)?;

        Some(match operator {
            "+" => mode | permissions,
            "-" => mode & !permissions,
            _ => mode & !mask | permissions,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chmod_accepts_octal_and_symbolic_modes() {
        let modes = ["4755", "+x", "u=rwX,go=rX", "g-w", "888", "x"].map(|text| mode(text, 0o660));
        assert_eq!(modes, [Some(0o4755), Some(0o771), Some(0o644), Some(0o640), None, None]);
        assert_eq!(mode("go=rX", libc::S_IFDIR | 0o700), Some(0o755));
    }
}
