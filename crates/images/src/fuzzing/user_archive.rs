//! The fuzz target for `portable::archive::extract`: nothing may change outside the name that is extracted.
//!
//! An input lists entries as lines of `TYPE NAME TARGET`, because a mutated tar header rarely has a valid checksum.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

/// The most `..` in an input. The destination is nested deeper, so that an escape ends in the temporary directory.
const MAX_PARENT_STEPS: usize = 4;
const MAX_ENTRIES: usize = 16;

pub fn seeds() -> Vec<Vec<u8>> {
    let listings = [
        "5 top\n0 top/d/file\n1 top/hard top/d/file\n2 top/up ..\n0 top/u/other\n6 top/fifo",
        "2 ./top/link ../other\n0 top/link\n0 top/old/",
    ];

    listings.map(Vec::from).into()
}

/// `None` if the listing is malformed, or could name a path outside the temporary directory.
fn archive(listing: &str) -> Option<Vec<u8>> {
    if listing.contains(" /") || listing.matches("..").count() > MAX_PARENT_STEPS {
        return None;
    }

    let mut archive = tar::Builder::new(Vec::new());
    for line in listing.lines().take(MAX_ENTRIES) {
        let mut words = line.split(' ');
        let kind = words.next()?.bytes().next()?;
        let name = words.next()?;

        let mut header = tar::Header::new_gnu();
        header.as_old_mut().linkflag = [kind];
        header.as_old_mut().name.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        header.set_link_name_literal(words.next().unwrap_or_default()).ok()?;
        header.set_size(0);
        header.set_mode(0o711);
        header.set_cksum();
        archive.append(&header, io::empty()).ok()?;
    }

    archive.into_inner().ok()
}

pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let Some(archive) = archive(&String::from_utf8_lossy(bytes)) else { return Ok(false) };

    let thread = format!("{:?}", std::thread::current().id()).replace(['(', ')'], "-");
    let root = std::env::temp_dir().join(format!("skein-fuzz-extract-{}-{thread}", std::process::id()));
    fs::create_dir(&root).map_err(|error| error.to_string())?;

    let result = extract_below(&root, &archive);
    fs::remove_dir_all(&root).and(result).map_err(|error| error.to_string())
}

fn extract_below(root: &Path, archive: &[u8]) -> io::Result<bool> {
    let destination = root.join("d/".repeat(MAX_PARENT_STEPS + 1));
    fs::create_dir_all(&destination)?;
    fs::write(destination.join("other"), "kept")?;

    let top = destination.join("top");
    let before = describe(root, &top)?;
    let is_accepted = portable::archive::extract(archive, &destination, Path::new("top"), false).is_ok();

    let after = describe(root, &top)?;
    if after != before {
        return Err(io::Error::other(format!("the surroundings changed from {before:?} to {after:?}")));
    }

    Ok(is_accepted)
}

/// A line for everything below a directory, except for `skipped` and its contents.
fn describe(directory: &Path, skipped: &Path) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path == skipped {
            continue;
        }

        let metadata = fs::symlink_metadata(&path)?;
        let line = format!("{}: mode {:o}", path.display(), metadata.mode());
        if metadata.is_dir() {
            lines.push(line);
            lines.extend(describe(&path, skipped)?);
        } else {
            lines.push(format!("{line}, {} bytes, {} links", metadata.len(), metadata.nlink()));
        }
    }

    lines.sort();
    Ok(lines)
}
