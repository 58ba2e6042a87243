//! Shows the pods' logs at the kubelet's paths: `pods/NS_POD_UID` and `containers/POD_NS_CONTAINER-ID.log` in /var/log.
//!
//! Both are links into one read-only mount of the [log store](super::log_store), which a collector gets with its own
//! mount of /var/log. A task of its own does this work, so that no pod waits for /var/log or fails because of it.
//! Only links whose targets have this module's form are removed: a kubelet makes directories and absolute links.
//!
//! Links to the data directory would lead nowhere in a collector's container. Real files would be lost on a
//! full /var/log, and a kubelet would delete them. A running collector would not see a later mount for each
//! pod, and a mount on /var/log/pods itself would hide a kubelet's files. An upgrade exchanges a pod's `logs`
//! directory for a link in one rename, so its shim keeps writing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use images::{Digest, files};
use nix::mount::MsFlags;
use parking_lot::Mutex;
use portable::clock;
use tokio::sync::{Notify, oneshot};

use super::{Inner, blocking, log_store, mounts};
use crate::ids::{ContainerName, PodUid};
use crate::paths::Paths;
use crate::spec::PodSpec;
use crate::state::PodState;
use crate::sys;

const PODS: &str = "pods";
const CONTAINERS: &str = "containers";
/// The mount point, in `PODS`, because some collectors mount only that directory.
const MOUNT_POINT: &str = ".skein";
/// Each directory, and how the targets of skein's links in it begin.
const DIRECTORIES: [(&str, &str); 2] = [(PODS, MOUNT_POINT), (CONTAINERS, "../pods")];

const MAX_NAME_BYTES: usize = 255;
/// The interval of retries, and of repairs after others have removed links.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// How long the first pods wait for the mount. A collector that starts before it may not see it.
const FIRST_PASS_TIMEOUT: Duration = Duration::from_secs(5);

/// Targets by the link's path, which is relative to /var/log.
type Links = BTreeMap<PathBuf, PathBuf>;
/// The links that earlier passes wanted. A list takes less memory than a map, also for finished pods.
type Published = BTreeMap<PodUid, Box<[(PathBuf, PathBuf)]>>;

/// The pods whose links a pass updates.
enum Scope {
    All,
    Pods(BTreeSet<PodUid>),
}

/// The pods that have a new log or were removed since the last pass.
#[derive(Debug, Default)]
pub(super) struct ChangedLogs {
    pods: Mutex<BTreeSet<PodUid>>,
    signal: Notify,
}

pub(super) fn record_change(inner: &Inner, uid: &PodUid) {
    if inner.config.var_log.is_some() {
        inner.logs_changed.pods.lock().insert(uid.clone());
        inner.logs_changed.signal.notify_one();
    }
}

/// Moves the adopted pods' logs into the store, and starts to maintain the links if they are enabled.
pub(super) async fn start(inner: &Arc<Inner>) {
    let task_inner = Arc::clone(inner);
    blocking(move || prepare_store(&task_inner)).await;

    let Some(var_log) = inner.config.var_log.clone() else { return };
    let (sender, first_pass) = oneshot::channel();

    #[expect(clippy::disallowed_methods, reason = "ends at its first pass after the runtime was dropped")]
    tokio::spawn(maintain(Arc::downgrade(inner), Arc::clone(&inner.logs_changed), var_log, sender));
    let _ = tokio::time::timeout(FIRST_PASS_TIMEOUT, first_pass).await;
}

fn prepare_store(inner: &Inner) {
    if let Err(error) = log_store::remove_orphans(&inner.paths) {
        tracing::warn!(%error, "cannot remove the logs of former pods");
    }

    for pod in inner.all_pods() {
        let uid = pod.spec().uid;
        if let Err(error) = log_store::prepare(&inner.paths, &uid, inner.config.var_log.is_some()) {
            tracing::warn!(%uid, %error, "cannot show this pod's logs to log collectors until it is recreated");
        }
    }
}

/// Drops `first_pass` when that has ended.
async fn maintain(
    inner: Weak<Inner>,
    changed: Arc<ChangedLogs>,
    var_log: PathBuf,
    first_pass: oneshot::Sender<()>,
) {
    let mut first_pass = Some(first_pass);
    let mut was_failing = false;
    let mut published = Published::default();
    let mut repair_due = clock::monotonic();

    while let Some(inner) = inner.upgrade() {
        let changed_pods = std::mem::take(&mut *changed.pods.lock());
        let is_repair = was_failing || clock::monotonic() >= repair_due;
        if is_repair {
            repair_due = clock::monotonic() + REPAIR_INTERVAL;
        }

        let paths = inner.paths.clone();
        let pods = if is_repair {
            inner.all_pods()
        } else {
            changed_pods.iter().filter_map(|uid| inner.find_pod(uid)).collect()
        };
        let pods: Vec<PodState> = pods.into_iter().map(|pod| pod.state()).collect();
        drop(inner);

        let directory = var_log.clone();
        let scope = if is_repair { Scope::All } else { Scope::Pods(changed_pods) };
        let previous = std::mem::take(&mut published);
        let result = blocking(move || publish(&directory, &paths, previous, scope, &pods)).await;
        drop(first_pass.take());

        if let Err(error) = &result
            && !was_failing
        {
            let path = var_log.display();
            tracing::warn!(%path, %error, "cannot link the pods' logs, so log collectors may miss them; pods and 'skein logs' are not affected");
        }
        was_failing = result.is_err();
        published = result.unwrap_or_default();

        let _ = tokio::time::timeout_at(repair_due.into(), changed.signal.notified()).await;
    }
}

/// `pods` are those of the scope that still exist.
fn publish(
    var_log: &Path,
    paths: &Paths,
    mut published: Published,
    scope: Scope,
    pods: &[PodState],
) -> io::Result<Published> {
    create_directories(var_log, paths)?;
    mount_store(var_log, paths)?;

    let present = match scope {
        Scope::All => {
            published.clear();
            own_links(var_log)?
        }
        Scope::Pods(uids) => {
            let links = uids.iter().filter_map(|uid| published.remove(uid)).flatten();
            // Another program may have removed a link, or have had its name.
            links
                .filter(|(link, target)| {
                    fs::read_link(var_log.join(link)).is_ok_and(|found| found == *target)
                })
                .collect()
        }
    };

    let mut wanted = Links::new();
    for pod in pods {
        let links = wanted_links(paths, pod);
        wanted.extend(links.clone());
        published.insert(pod.spec.uid.clone(), Vec::from_iter(links).into_boxed_slice());
    }

    replace_links(var_log, present, wanted)?;
    Ok(published)
}

fn wanted_links(paths: &Paths, pod: &PodState) -> Links {
    // The kubelet also keeps the link of a container's previous run.
    let attempts = pod.containers.iter().flat_map(|container| {
        (container.attempt.saturating_sub(1)..=container.attempt).map(|attempt| (&container.name, attempt))
    });

    let stored = log_store::of_pod(paths, &pod.spec.uid);
    let logs = attempts.filter(|(name, attempt)| stored.join(log_file(name, *attempt)).exists());
    if stored.is_dir() { links_of_pod(&pod.spec, logs) } else { Links::new() }
}

fn log_file(container: &ContainerName, attempt: u32) -> String {
    format!("{container}/{attempt}.log")
}

/// `logs` are the attempts that have a file.
fn links_of_pod<'a>(pod: &PodSpec, logs: impl Iterator<Item = (&'a ContainerName, u32)>) -> Links {
    let PodSpec { uid, namespace, name, .. } = pod;
    let mut links = Links::new();
    if namespace.contains('/') || name.contains('/') {
        return links;
    }

    let directory = file_name(&format!("{namespace}_{name}"), &format!("_{uid}"));
    links.insert(Path::new(PODS).join(&directory), Path::new(MOUNT_POINT).join(uid.as_str()));

    for (container, attempt) in logs {
        // Collectors expect 64 hexadecimal digits, which the status' `containerID` does not have.
        let id = Digest::of(format!("skein://{uid}/{container}/{attempt}").as_bytes()).hex();
        let link = file_name(&format!("{name}_{namespace}_{container}"), &format!("-{id}.log"));
        let target = Path::new("..").join(PODS).join(&directory).join(log_file(container, attempt));
        links.insert(Path::new(CONTAINERS).join(link), target);
    }

    links
}

/// Shortens `start` as far as needed. `end` keeps the name unique.
fn file_name(start: &str, end: &str) -> String {
    let room = MAX_NAME_BYTES.saturating_sub(end.len());
    format!("{}{end}", start.get(..room).unwrap_or(start))
}

/// Exists if skein has created this directory of /var/log, and so may remove it.
fn creation_marker(paths: &Paths, directory: &str) -> PathBuf {
    paths.pods().join(format!(".created-{directory}"))
}

fn create_directories(var_log: &Path, paths: &Paths) -> io::Result<()> {
    let store = log_store::root(paths);
    if !store.exists() {
        log_store::create_directory(&store)?;
    }

    for (name, _) in DIRECTORIES {
        let directory = var_log.join(name);
        if !directory.exists() {
            files::create_public_dir(&directory)?;
            fs::write(creation_marker(paths, name), "")?;
        }
    }

    Ok(())
}

/// The mount is read-only, so that neither a collector nor a kubelet's garbage collection can change a log.
fn mount_store(var_log: &Path, paths: &Paths) -> io::Result<()> {
    let store = log_store::root(paths);
    let point = var_log.join(PODS).join(MOUNT_POINT);
    let identity = |path: &Path| path.symlink_metadata().map(|file| (file.dev(), file.ino()));
    if identity(&point).ok() == Some(identity(&store)?) {
        return Ok(());
    }

    // What is mounted there is from a data directory that has been replaced.
    mounts::unmount(&point)?;
    files::create_private_dir(&point)?;

    let tree = sys::clone_mount(&store, false)?;
    let attributes =
        libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;
    sys::set_mount_attributes(&tree, false, attributes, MsFlags::MS_PRIVATE)?;
    sys::attach_mount(&tree, &point)
}

fn own_links(var_log: &Path) -> io::Result<Links> {
    let mut links = Links::new();
    for (directory, own_prefix) in DIRECTORIES {
        for name in files::names(&var_log.join(directory))? {
            let link = Path::new(directory).join(name);
            if let Ok(target) = fs::read_link(var_log.join(&link))
                && target.starts_with(own_prefix)
            {
                links.insert(link, target);
            }
        }
    }

    Ok(links)
}

/// Leaves exactly these links of skein's.
fn set_links(var_log: &Path, wanted: Links) -> io::Result<()> {
    replace_links(var_log, own_links(var_log)?, wanted)
}

fn replace_links(var_log: &Path, present: Links, mut missing: Links) -> io::Result<()> {
    for (link, target) in present {
        if missing.get(&link) == Some(&target) {
            missing.remove(&link);
        } else {
            files::remove_file(&var_log.join(link))?;
        }
    }

    // In reverse, `pods` comes first: a collector ignores a link that leads nowhere when it appears.
    for (link, target) in missing.iter().rev() {
        match symlink(target, var_log.join(link)) {
            // The name is another program's.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            result => result?,
        }
    }

    Ok(())
}

/// Removes what a runtime with this data directory has added to /var/log. The logs are not affected.
pub fn remove_log_links(var_log: &Path, data: &Path) -> io::Result<()> {
    let point = var_log.join(PODS).join(MOUNT_POINT);
    if point.is_dir() {
        mounts::unmount(&point)?;
        fs::remove_dir(&point)?;
    }

    set_links(var_log, Links::new())?;

    let paths = Paths { data: data.into(), run: PathBuf::new() };
    for (name, _) in DIRECTORIES {
        let marker = creation_marker(&paths, name);
        if marker.exists() {
            // It stays if another program has put something in it.
            let _ = fs::remove_dir(var_log.join(name));
            files::remove_file(&marker)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links(name: &str) -> Links {
        let pod = PodSpec::new(PodUid::new("u-1").unwrap(), "shop", name);
        links_of_pod(&pod, [(&ContainerName::new("app").unwrap(), 3)].into_iter())
    }

    #[test]
    fn links_have_the_kubelets_names() {
        let id = Digest::of(b"skein://u-1/app/3").hex();
        let expected = Links::from([
            ("pods/shop_web_u-1".into(), ".skein/u-1".into()),
            (format!("containers/web_shop_app-{id}.log").into(), "../pods/shop_web_u-1/app/3.log".into()),
        ]);
        assert_eq!(links("web"), expected);

        let long_links = links(&"a".repeat(253));
        let lengths: Vec<usize> = long_links.keys().map(|link| link.file_name().unwrap().len()).collect();
        assert_eq!(lengths, [MAX_NAME_BYTES; 2]);
        assert_eq!(links("../a"), Links::new());
    }

    #[test]
    fn a_kubelets_files_are_never_changed() {
        let directory = tempfile::tempdir().unwrap();
        let var_log = directory.path();
        for path in ["pods/shop_web_u-1", "containers"] {
            fs::create_dir_all(var_log.join(path)).unwrap();
        }
        symlink("/var/log/pods/shop_db_u-2/db/0.log", var_log.join("containers/db.log")).unwrap();

        set_links(var_log, links("web")).unwrap();
        set_links(var_log, links("other")).unwrap();
        assert_eq!(own_links(var_log).unwrap(), links("other"));

        remove_log_links(var_log, &var_log.join("data")).unwrap();
        assert_eq!(files::names(&var_log.join("pods")).unwrap(), ["shop_web_u-1"]);
        assert_eq!(files::names(&var_log.join("containers")).unwrap(), ["db.log"]);
    }
}
