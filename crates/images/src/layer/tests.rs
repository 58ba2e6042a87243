//! Tests of unusual layers, compared with a simple model of the same archives.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// Gives an entry to the user who runs the test, so that unpacking it needs no root.
fn owned_by_caller(mut header: tar::Header) -> tar::Header {
    header.set_uid(nix::unistd::geteuid().as_raw().into());
    header.set_gid(nix::unistd::getegid().as_raw().into());
    header
}

fn append_file(archive: &mut tar::Builder<Vec<u8>>, path: &str) {
    let mut header = owned_by_caller(tar::Header::new_gnu());
    header.set_size(4);
    header.set_mode(0o644);
    archive.append_data(&mut header, path, b"text".as_slice()).unwrap();
}

#[test]
fn long_name_error_gives_the_entry_and_limit() {
    for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
        let mut archive = tar::Builder::new(Vec::new());
        append_file(&mut archive, "etc/first");

        let mut header = owned_by_caller(tar::Header::new_gnu());
        header.set_entry_type(kind);
        header.set_size(2 << 20);
        header.set_cksum();
        archive.append(&header, io::repeat(b'a').take(2 << 20)).unwrap();
        append_file(&mut archive, "etc/second");

        let root = tempfile::tempdir().unwrap();
        let error = unpack(archive.into_inner().unwrap().as_slice(), root.path(), &[]).unwrap_err();
        let text = "layer entry 2 (after \"etc/first\") has a name or attributes larger than 1048576 bytes";
        assert_eq!(error.to_string(), text, "{kind:?}");
    }
}

#[test]
fn data_before_an_entry_is_not_part_of_its_name() {
    let mut archive = tar::Builder::new(Vec::new());
    // A directory entry that declares data, which directories normally do not have.
    let mut header = owned_by_caller(tar::Header::new_gnu());
    header.set_entry_type(EntryType::Directory);
    header.set_size(3 << 20);
    header.set_mode(0o755);
    archive.append_data(&mut header, "etc", io::repeat(0).take(3 << 20)).unwrap();

    let long_path = format!("etc/{}/{}", "a".repeat(200), "b".repeat(200));
    append_file(&mut archive, &long_path);

    let root = tempfile::tempdir().unwrap();
    unpack(archive.into_inner().unwrap().as_slice(), root.path(), &[]).unwrap();
    assert_eq!(std::fs::read(root.path().join(long_path)).unwrap(), b"text");
}

#[test]
fn aufs_metadata_is_skipped() {
    let mut archive = tar::Builder::new(Vec::new());
    for path in [".wh..wh.aufs", ".wh..wh.plnk/12.34", "etc/file"] {
        append_file(&mut archive, path);
    }

    let root = tempfile::tempdir().unwrap();
    unpack(archive.into_inner().unwrap().as_slice(), root.path(), &[]).unwrap();
    let names = std::fs::read_dir(root.path()).unwrap().flatten().map(|entry| entry.file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["etc"]);
}

#[test]
fn trailing_slash_marks_a_directory_in_old_archives() {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = owned_by_caller(tar::Header::new_old());
    header.as_old_mut().name[..4].copy_from_slice(b"etc/");
    header.as_old_mut().linkflag = [0];
    header.set_mode(0o700);
    header.set_size(0);
    header.set_cksum();
    archive.append(&header, io::empty()).unwrap();
    append_file(&mut archive, "etc/file");

    let root = tempfile::tempdir().unwrap();
    unpack(archive.into_inner().unwrap().as_slice(), root.path(), &[]).unwrap();
    let mode = std::fs::metadata(root.path().join("etc")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o700);
}

#[test]
fn archive_may_lack_padding_but_not_data() {
    let mut archive = tar::Builder::new(Vec::new());
    append_file(&mut archive, "first");
    append_file(&mut archive, "last");

    let complete = archive.into_inner().unwrap();
    // The last file's header ends at byte 1536, and its data at 1540.
    for (length, is_valid) in [(1540, true), (1600, true), (1539, false), (1536, false), (1400, false)] {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(unpack(&complete[..length], root.path(), &[]).is_ok(), is_valid, "{length}");
        assert!(!is_valid || std::fs::read(root.path().join("last")).unwrap() == b"text");
    }
}

#[test]
fn hard_links_to_devices_are_skipped() {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = owned_by_caller(tar::Header::new_gnu());
    header.set_size(0);
    header.set_mode(0o666);
    header.set_entry_type(EntryType::Char);
    archive.append_data(&mut header, "dev/null", io::empty()).unwrap();

    header.set_entry_type(EntryType::Link);
    archive.append_link(&mut header, "dev/other", "./dev/null").unwrap();
    append_file(&mut archive, "dev/file");

    let root = tempfile::tempdir().unwrap();
    unpack(archive.into_inner().unwrap().as_slice(), root.path(), &[]).unwrap();
    assert_eq!(std::fs::read_dir(root.path().join("dev")).unwrap().count(), 1);
}
