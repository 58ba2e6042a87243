//! Copies random trees between two threads, and compares them with independent code.

use std::collections::BTreeMap;
use std::fs::{self, FileTimes, OpenOptions, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;

/// Longer than a tick of the kernel's coarse clock.
const TICK: Duration = Duration::from_millis(12);

struct Pair {
    base: TempDir,
    progress: Arc<Progress>,
}

fn channels() -> [Channel; 2] {
    <[UnixStream; 2]>::from(UnixStream::pair().unwrap())
        .map(|end| Channel::new(end.try_clone().unwrap(), end))
}

#[expect(clippy::disallowed_methods, reason = "the thread ends with its stream, or is joined")]
fn spawn_thread(work: impl FnOnce() + Send + 'static) -> std::thread::JoinHandle<()> {
    std::thread::spawn(work)
}

impl Pair {
    fn new() -> Pair {
        let base = tempfile::tempdir().unwrap();
        for name in ["from", "to", "outside"] {
            fs::create_dir(base.path().join(name)).unwrap();
        }

        fs::write(base.path().join("outside/a"), "secret").unwrap();
        Pair { base, progress: Arc::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.path().join(name)
    }

    fn receiver(&self, channel: Channel, reserve: u64) -> Receiver {
        Receiver::new(channel, File::open(self.path("to")).unwrap(), reserve, self.progress.clone())
    }

    fn connect(&self) -> Receiver {
        let [receiver_end, sender_end] = channels();
        let root = File::open(self.path("from")).unwrap();
        let scratch = self.path("");
        spawn_thread(move || serve(sender_end, Ok(root), &scratch, TICK));
        self.receiver(receiver_end, 0)
    }

    fn connect_locally(&self) -> Receiver {
        let [source, root] = ["from", "to"].map(|name| File::open(self.path(name)).unwrap());
        Receiver::local(source, root, 0, self.path(""), TICK).unwrap()
    }

    /// Returns the bytes that the pass has sent.
    fn pass(&self, receiver: &mut Receiver) -> u64 {
        receiver.pass(false).unwrap();
        self.progress.bytes.swap(0, Relaxed)
    }

    fn assert_equal(&self, receiver: &mut Receiver, case: &str) {
        assert_eq!(describe(&self.path("from")), describe(&self.path("to")), "{case}");
        let (source, copy) = receiver.survey().unwrap();
        assert_eq!(source.digest, copy.digest, "{case}");
    }
}

fn paths(root: &Path) -> Vec<PathBuf> {
    let mut entries = vec![root.to_path_buf()];
    if fs::symlink_metadata(root).unwrap().is_dir() {
        entries.extend(fs::read_dir(root).unwrap().flat_map(|entry| paths(&entry.unwrap().path())));
    }

    entries.sort();
    entries
}

fn describe(root: &Path) -> Vec<String> {
    let mut inodes = BTreeMap::new();
    let line = |(index, path): (usize, &PathBuf)| {
        let stat = fs::symlink_metadata(path).unwrap();
        let content = stat.is_file().then(|| XxHash3_128::oneshot(&fs::read(path).unwrap()));
        let value = |name: OsString| (name.clone(), xattr::get(path, name).unwrap());
        let xattrs: BTreeMap<_, _> = xattr::list(path).unwrap().map(value).collect();
        let meta = (stat.mode(), stat.uid(), stat.gid(), stat.mtime(), stat.mtime_nsec(), stat.rdev());
        let first_index = *inodes.entry(stat.ino()).or_insert(index);
        let name = path.strip_prefix(root).unwrap();

        format!("{name:?} {meta:?} {content:?} {:?} {xattrs:?} {first_index}", fs::read_link(path).ok())
    };

    paths(root).iter().enumerate().map(line).collect()
}

/// Overwrites bytes and restores the modification time.
fn overwrite(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let modified = file.metadata()?.modified()?;
    file.write_all_at(bytes, offset)?;
    file.set_times(FileTimes::new().set_modified(modified))
}

#[derive(Clone, Copy)]
enum Mutation {
    CreateDirectory,
    CreateFile,
    OverwriteByte,
    OverwriteRange,
    Resize,
    PunchHole,
    Symlink,
    HardLink,
    Remove,
    Exchange,
    Chmod,
    Chown,
    ToggleXattr,
    CreateSpecial,
}

/// Creations are listed several times, so that the trees grow.
const MUTATIONS: [Mutation; 17] = [
    Mutation::CreateDirectory,
    Mutation::CreateDirectory,
    Mutation::CreateFile,
    Mutation::CreateFile,
    Mutation::CreateFile,
    Mutation::OverwriteByte,
    Mutation::OverwriteRange,
    Mutation::Resize,
    Mutation::PunchHole,
    Mutation::Symlink,
    Mutation::HardLink,
    Mutation::Remove,
    Mutation::Exchange,
    Mutation::Chmod,
    Mutation::Chown,
    Mutation::ToggleXattr,
    Mutation::CreateSpecial,
];

/// One random change. Many are impossible, and fail.
fn mutate(root: &Path, random: &mut StdRng) -> io::Result<()> {
    let entries = paths(root);
    let mut pick = |test: fn(&fs::Metadata) -> bool| {
        let candidates: Vec<_> =
            entries.iter().filter(|path| test(&fs::symlink_metadata(path).unwrap())).collect();
        candidates
            .get(random.random_range(0..candidates.len().max(1)))
            .map_or(root.join("none"), |path| path.to_path_buf())
    };

    let directory = pick(|stat| stat.is_dir());
    let file = pick(|stat| stat.is_file());
    let any_path = pick(|_| true);
    let other_path = pick(|_| true);
    let non_symlink = pick(|stat| !stat.is_symlink());

    let names: [&[u8]; 5] = [b"a", b"a b", b"a-", b"b", b"\xff\n"];
    let new_path = directory.join(OsStr::from_bytes(names[random.random_range(0..names.len())]));
    let offset = random.random_range(0..3u64 << 20);
    let byte = random.random::<u8>();
    let open_for_writing = || OpenOptions::new().write(true).open(&file);

    match MUTATIONS[random.random_range(0..MUTATIONS.len())] {
        Mutation::CreateDirectory => fs::create_dir(new_path),
        Mutation::CreateFile => File::create_new(new_path)?.write_all(&[byte; 100]),
        Mutation::OverwriteByte => overwrite(&file, 0, &[byte]),
        Mutation::OverwriteRange => overwrite(&file, offset, &vec![byte; 100_000]),
        Mutation::Resize => open_for_writing()?.set_len(offset),
        Mutation::PunchHole => {
            let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(open_for_writing()?, flags, offset / 2, 1 << 20)?)
        }
        Mutation::Symlink => symlink(root.join("../outside"), new_path),
        Mutation::HardLink => fs::hard_link(any_path, new_path),
        Mutation::Remove if any_path != root => {
            fs::remove_file(&any_path).or_else(|_| fs::remove_dir_all(&any_path))
        }
        Mutation::Exchange => {
            let cwd = rustix::fs::CWD;
            Ok(rustix::fs::renameat_with(cwd, any_path, cwd, other_path, rustix::fs::RenameFlags::EXCHANGE)?)
        }
        Mutation::Chmod => {
            fs::set_permissions(non_symlink, Permissions::from_mode(offset as u32 & 0o7777 | 0o700))
        }
        Mutation::Chown => lchown(any_path, Some(byte.into()), Some(7)),
        Mutation::ToggleXattr => {
            xattr::remove(&any_path, "user.k").or_else(|_| xattr::set(&any_path, "user.k", &[byte]))
        }
        Mutation::Remove | Mutation::CreateSpecial => Ok(make_special(&new_path, byte)?),
    }
}

fn make_special(path: &Path, choice: u8) -> nix::Result<()> {
    let (kind, device) =
        [(SFlag::S_IFIFO, 0), (SFlag::S_IFSOCK, 0), (SFlag::S_IFCHR, 0x103)][choice as usize % 3];
    nix::sys::stat::mknod(path, kind, Mode::S_IRWXU, device)
}

#[test]
fn random_trees_are_equal_after_every_pass() {
    for seed in 0..24 {
        let connect = if seed < 16 { Pair::connect } else { Pair::connect_locally };
        let pair = Pair::new();
        let mut random = StdRng::seed_from_u64(seed);
        let mut receiver = connect(&pair);
        for round in 0..8 {
            for _ in 0..random.random_range(0..25) {
                let _ = mutate(&pair.path("from"), &mut random);
            }

            match random.random_range(0..6) {
                0 => receiver = connect(&pair),
                1 => {}
                _ => std::thread::sleep(2 * TICK),
            }

            pair.pass(&mut receiver);
            pair.assert_equal(&mut receiver, &format!("seed {seed}, round {round}"));
        }

        assert_eq!(paths(&pair.path("outside")).len(), 2);
    }
}

#[test]
fn concurrent_changes_arrive_with_the_next_pass() {
    let pair = Pair::new();
    let is_done = Arc::new(AtomicBool::new(false));

    let root = pair.path("from");
    let done = is_done.clone();
    let writer = spawn_thread(move || {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..1500 {
            let _ = mutate(&root, &mut random);
        }
        done.store(true, Relaxed);
    });

    let mut receiver = pair.connect();
    while !is_done.load(Relaxed) {
        pair.pass(&mut receiver);
        let is_secret = |path: &PathBuf| {
            fs::symlink_metadata(path).unwrap().is_file() && fs::read(path).unwrap() == b"secret"
        };
        assert!(!paths(&pair.path("to")).iter().any(is_secret), "a symlink was followed");
    }

    writer.join().unwrap();
    receiver.pass(true).unwrap();
    pair.assert_equal(&mut receiver, "final");
}

#[test]
fn only_data_and_changed_blocks_are_sent() {
    let pair = Pair::new();
    fs::write(pair.path("from/small"), "small").unwrap();

    let large = File::create(pair.path("from/large")).unwrap();
    large.write_all_at(&vec![1; 2 << 20], 1 << 30).and_then(|()| large.set_len(1 << 40)).unwrap();
    std::thread::sleep(2 * TICK);
    let mut receiver = pair.connect();
    assert_eq!(pair.pass(&mut receiver), (2 << 20) + 5);
    assert!(fs::metadata(pair.path("to/large")).unwrap().blocks() * 512 < 3 << 20);

    let resent = pair.pass(&mut receiver);
    assert!(resent == 0 || resent == 5 && !send::reports_mapped_writes(&large), "{resent}");

    overwrite(&pair.path("from/large"), (1 << 30) + 100_000, b"x").unwrap();
    assert_eq!(pair.pass(&mut receiver), BLOCK_BYTES + resent);
    assert_eq!(pair.pass(&mut pair.connect()), 5, "a new stream continues with what is there");
}

#[test]
fn local_copy_follows_changes_across_stripes_and_keeps_holes() {
    let pair = Pair::new();
    let path = pair.path("from/large");
    let large = File::create(&path).unwrap();
    let mut receiver = pair.connect_locally();

    for (stripe, byte) in [(1, 1), (4, 2), (1, 3), (4, 0)] {
        overwrite(&path, stripe * local::STRIPE_BYTES - 5000, &[byte; 9999]).unwrap();
        receiver.pass_without_sync(false).unwrap();
        assert!(fs::read(&path).unwrap() == fs::read(pair.path("to/large")).unwrap(), "{stripe}, {byte}");
    }

    // All data turns into a hole, which must not be read.
    large.set_len(0).and_then(|()| large.set_len(1 << 40)).unwrap();
    receiver.pass_without_sync(true).unwrap();

    let copy = File::open(pair.path("to/large")).unwrap();
    assert_eq!(read_at(&copy, &mut [9; 2], local::STRIPE_BYTES - 1).unwrap(), [0, 0]);
    assert!(copy.metadata().unwrap().blocks() * 512 < 1 << 20);
}

#[test]
fn fingerprint_changes_with_a_write_but_not_with_a_read() {
    let pair = Pair::new();
    let path = pair.path("outside/a");
    let fingerprint = || Fingerprint::of(&File::open(pair.path("")).unwrap()).unwrap();
    let first = fingerprint();
    std::thread::sleep(2 * TICK);

    fs::read(&path).unwrap();
    assert_eq!(fingerprint(), first);

    overwrite(&path, 0, b"x").unwrap();
    assert_ne!(fingerprint(), first, "its size and modification time are the same");
}

#[test]
fn swapped_directories_are_noticed() {
    let pair = Pair::new();
    for name in ["a", "b"] {
        let path = pair.path("from").join(name).join("file");
        fs::create_dir(path.parent().unwrap()).and_then(|()| fs::write(&path, name)).unwrap();
        File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    std::thread::sleep(2 * TICK);
    let mut receiver = pair.connect();
    pair.pass(&mut receiver);

    for (from, to) in [("from/a", "from/c"), ("from/b", "from/a"), ("from/c", "from/b")] {
        fs::rename(pair.path(from), pair.path(to)).unwrap();
    }

    pair.pass(&mut receiver);
    pair.assert_equal(&mut receiver, "swapped");
    fs::write(pair.path("to/a/file"), "longer").unwrap();
    let (source, copy) = receiver.survey().unwrap();
    assert_ne!(source.digest, copy.digest, "a damaged copy is noticed");
}

#[test]
fn invalid_names_are_refused_and_nothing_outside_is_touched() {
    let link = |first: &[u8]| Message::Link { name: b"z".into(), first: first.into() };
    let file = |name: &[u8]| Message::File { name: name.into(), size: 0, is_delta: true };
    let meta = Meta { mode: SFlag::S_IFLNK.bits(), ..Meta::default() };
    let escaping_link = Message::Special { name: b"l".into(), target: b"../outside".into(), device: 0, meta };
    for messages in [
        vec![file(b"../outside/b")],
        vec![file(b"")],
        vec![Message::Enter(b"..".into())],
        vec![link(b"..\0outside\0a")],
        vec![link(b"../outside/a")],
        vec![escaping_link.clone(), link(b"l\0a")],
        vec![escaping_link, Message::Enter(b"l".into())],
        vec![file(b"a"), Message::Data { offset: 0, length: 1 }],
    ] {
        let pair = Pair::new();
        let [receiver_end, mut sender_end] = channels();
        let outside_before = describe(&pair.path("outside"));

        for message in &messages {
            sender_end.send_now(message).unwrap();
        }

        let result = pair.receiver(receiver_end, 0).pass(false);
        assert!(matches!(result, Err(CopyError::Failed(_))), "{messages:?}: {result:?}");
        assert!(
            outside_before == describe(&pair.path("outside")) && !pair.path("to/z").exists(),
            "{messages:?}"
        );
    }
}

#[test]
fn copy_stops_at_the_reserve_and_the_depth_limit() {
    let pair = Pair::new();
    fs::write(pair.path("from/large"), vec![1; 8 << 20]).unwrap();

    let [receiver_end, sender_end] = channels();
    let root = File::open(pair.path("from")).unwrap();
    spawn_thread(move || serve(sender_end, Ok(root), Path::new("/nonexistent"), TICK));
    let error = pair.receiver(receiver_end, u64::MAX).pass(false).unwrap_err();
    assert!(error.to_string().contains("not enough disk space"), "{error}");

    fs::create_dir_all(pair.path("from").join("d/".repeat(MAX_DEPTH))).unwrap();
    let error = pair.connect().pass(false).unwrap_err();
    assert!(error.to_string().contains("nested more than"), "{error}");
}
