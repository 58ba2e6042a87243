//! This node's identity: the files in `DATA/member`, written so that they survive a power failure.
//!
//! While the agent runs, only join, init, address changes, certificate renewal and key rotation write them.

pub mod address_choice;
pub mod credential;
pub mod pki;
pub mod roster;
pub mod stores;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use api::network::{ClusterNetwork, SETTINGS_KEY};
use raft_store::{NodeId, View};
use serde::{Deserialize, Serialize};

use roster::Member;
use stores::Stores;

/// The directory that holds the keys of unfinished joins.
pub const JOINING_DIRECTORY: &str = "joining";
/// The extension of a file that is still being written.
pub const TEMPORARY_EXTENSION: &str = "new";

/// The identity record in `DATA/member`. Without it, the other files are ignored.
pub const IDENTITY_FILE: &str = "identity.json";
/// Exists once the store was created. A member that has lost its store must not vote under its old ID.
pub const STORE_SEEN_FILE: &str = "store-seen";
/// The node's key, its certificate and the CA certificate.
pub const CREDENTIAL_FILES: [&str; 3] = ["node.key", "node.crt", "ca.crt"];
/// The number of times the agent has started.
const BOOT_FILE: &str = "boot";
/// In `DATA/member`: the IDs of the agent's latest starts.
pub const STARTS_FILE: &str = "starts";
/// Holds the cluster's ID while the cluster is being created.
const CREATION_MARKER: &str = "founding";
/// The sealed keyring of a new cluster, until it is in the store.
pub(crate) const FIRST_KEYRING_FILE: &str = "keyring.first";
/// The last known member list.
pub const MEMBERS_FILE: &str = "members.json";
/// The WireGuard keys, and the last encryption setting.
pub const ENCRYPTION_FILE: &str = "encryption.json";

/// This node as a member of a cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's 16-byte ID, in hex.
    pub cluster: String,
    /// The cluster epoch, which changes with each recovery from quorum loss.
    #[serde(default)]
    pub epoch: u64,
    pub member: Member,
    /// The interface's address, if NAT translates it to the member's listed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_address: Option<IpAddr>,
    /// A copy of the cluster's network settings, which are needed before the store is available.
    #[serde(default)]
    pub network: ClusterNetwork,
    /// PEM of the private key, kept in a file of its own.
    #[serde(skip)]
    pub key: String,
    #[serde(skip)]
    pub certificate: String,
    /// The CAs that were accepted when the agent started. A key rotation changes them.
    #[serde(skip)]
    pub ca_certificate: String,
    /// The last known member list, to find the other nodes before the store is available.
    pub known: Vec<Member>,
}

/// Reading or writing the identity failed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error("cannot read the node identity in {}: {cause}; restore it from a backup, or run 'skein node rm' for \
     this node on another node, then run 'skein node reset' here and join again", path.display())]
    Damaged { path: PathBuf, cause: serde_json::Error },
    #[error("cannot use this node's key: {0}")]
    Key(#[from] pki::PkiError),
}

impl Identity {
    /// This node's address on its own interface. Other nodes use the member's address.
    pub fn local_ip(&self) -> IpAddr {
        self.local_address.unwrap_or(self.member.address.ip())
    }

    pub fn cluster_id(&self) -> raft_store::ClusterId {
        let mut bytes = [0u8; 16];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = self
                .cluster
                .get(index * 2..index * 2 + 2)
                .and_then(|pair| u8::from_str_radix(pair, 16).ok())
                .unwrap_or(0);
        }

        raft_store::ClusterId(bytes)
    }

    /// The cluster ID that the store uses in the given epoch.
    pub fn store_id(&self, epoch: u64) -> raft_store::ClusterId {
        raft_store::rescue::epoch_id(self.cluster_id(), epoch)
    }

    /// Reads the identity. `None` if this node is not in a cluster.
    pub fn load(data: &Path) -> Result<Option<Identity>, IdentityError> {
        let directory = data.join("member");
        let path = directory.join(IDENTITY_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(cause) => return Err(IdentityError::File { path, cause }),
        };

        let mut identity: Identity = serde_json::from_slice(&text)
            .map_err(|cause| IdentityError::Damaged { path: path.clone(), cause })?;
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).map_err(|cause| IdentityError::File { path, cause })
        };

        identity.key = read("node.key")?;
        identity.certificate = read("node.crt")?;
        identity.ca_certificate = read("ca.crt")?;

        let members = fs::read(directory.join(MEMBERS_FILE)).ok();
        if let Some(members) = members.and_then(|text| serde_json::from_slice::<Vec<Member>>(&text).ok()) {
            identity.known = members;
        }

        Ok(Some(identity))
    }

    /// Writes the identity. `identity.json` is written last, so that an incomplete identity is ignored.
    pub fn save(&self, data: &Path) -> Result<(), IdentityError> {
        let directory = data.join("member");
        // The saved member list belongs to the previous identity.
        let _ = fs::remove_file(directory.join(MEMBERS_FILE));
        self.save_in(&directory)
    }

    /// Like [`Identity::save`], but into the given directory.
    pub fn save_in(&self, directory: &Path) -> Result<(), IdentityError> {
        create_private_directory(directory)?;
        write_durably(&directory.join("node.key"), self.key.as_bytes())?;
        write_durably(&directory.join("node.crt"), self.certificate.as_bytes())?;
        write_durably(&directory.join("ca.crt"), self.ca_certificate.as_bytes())?;

        let path = directory.join(IDENTITY_FILE);
        let text = serde_json::to_vec_pretty(self)
            .map_err(|cause| IdentityError::Damaged { path: path.clone(), cause })?;

        write_durably(&path, &text)
    }
}

/// The cluster's network settings. They are written together with the first member, and never change.
pub fn stored_network(view: &View) -> ClusterNetwork {
    ClusterNetwork::from_stored(view.get(SETTINGS_KEY.as_bytes()).map(|entry| entry.value()))
}

/// Records that this cluster is being created. Until [`finish_creation`], a restart discards it
/// ([`is_half_created`]).
pub fn begin_creation(data: &Path, cluster: &str) -> Result<(), IdentityError> {
    let directory = data.join("member");
    create_private_directory(&directory)?;
    write_durably(&directory.join(CREATION_MARKER), cluster.as_bytes())
}

/// Whether the agent stopped while creating this cluster, which then lacks its initial objects and a join
/// token.
pub fn is_half_created(data: &Path, identity: &Identity) -> bool {
    fs::read_to_string(data.join("member").join(CREATION_MARKER))
        .is_ok_and(|cluster| cluster == identity.cluster)
}

/// Records that the cluster's creation is complete.
pub fn finish_creation(data: &Path) -> Result<(), IdentityError> {
    let directory = data.join("member");
    let path = directory.join(CREATION_MARKER);
    fs::remove_file(&path)
        .and_then(|()| File::open(&directory)?.sync_all())
        .map_err(|cause| IdentityError::File { path, cause })
}

/// Saves the member list, so that a start without a store can find the other nodes.
pub fn save_members(data: &Path, members: &[Member]) {
    let text = serde_json::to_vec(members).unwrap_or_default();
    if let Err(error) = write_durably(&data.join("member").join(MEMBERS_FILE), &text) {
        tracing::warn!(%error, "cannot save the local copy of the member list");
    }
}

/// Removes what a failed init, join or restore wrote since [`set_store_aside`]. Stores that were moved aside
/// and the sealing key are kept. `identity.json` is removed first, which invalidates the rest.
pub fn remove_member_files(data: &Path) {
    let member = data.join("member");
    let _ = fs::remove_file(member.join(IDENTITY_FILE));
    let _ = File::open(&member).and_then(|directory| directory.sync_all());

    let state_files = [
        STORE_SEEN_FILE,
        MEMBERS_FILE,
        BOOT_FILE,
        STARTS_FILE,
        FIRST_KEYRING_FILE,
        ENCRYPTION_FILE,
        CREATION_MARKER,
        address_choice::FILE,
    ];
    for name in CREDENTIAL_FILES.into_iter().chain(state_files) {
        let _ = fs::remove_file(member.join(name));
    }

    let _ = fs::remove_dir(member);
    Stores::in_data_dir(data).remove_active_and_next();
}

/// The key for joining the cluster with this CA. It is saved before its first use, so that a retry after a
/// lost response is recognized as the same node.
pub fn joining_key(data: &Path, ca_hash: &[u8; 32]) -> Result<String, IdentityError> {
    let directory = data.join(JOINING_DIRECTORY);
    create_private_directory(&directory)?;

    let path = directory.join(format!("{}.key", pki::hex(ca_hash)));
    match fs::read_to_string(&path) {
        Ok(key) => Ok(key),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = pki::new_key()?;
            write_durably(&path, key.as_bytes())?;
            Ok(key)
        }
        Err(cause) => Err(IdentityError::File { path, cause }),
    }
}

/// Removes the keys of unfinished joins after a successful one.
pub fn remove_joining_keys(data: &Path) {
    // A leftover key is harmless: the next join is to another cluster, or as the same node.
    let _ = fs::remove_dir_all(data.join(JOINING_DIRECTORY));
}

/// Increments the boot number durably. Call it before sending anything, because gossip identities contain it.
pub fn next_boot(data: &Path) -> Result<u64, IdentityError> {
    let boot = last_boot(data) + 1;
    write_number(&data.join("member").join(BOOT_FILE), &boot.to_string())?;

    Ok(boot)
}

/// The number that [`next_boot`] has last returned, or zero.
pub fn last_boot(data: &Path) -> u64 {
    let text = fs::read_to_string(data.join("member").join(BOOT_FILE)).unwrap_or_default();
    let seen = BootMark::read(&data.join("member").join(STORE_SEEN_FILE));

    // A number repeats only if both files are corrupted.
    text.trim().parse().unwrap_or(0).max(seen.map_or(0, |seen| seen.boot))
}

/// Like [`write_durably`], but overwrites the file in place if the disk is full, so that the agent can still
/// start.
fn write_number(path: &Path, text: &str) -> Result<(), IdentityError> {
    match write_durably(path, text.as_bytes()) {
        Err(IdentityError::File { cause, .. })
            if matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                && path.exists() =>
        {
            let mut file =
                OpenOptions::new().write(true).open(path).map_err(|cause| file_error(path, cause))?;
            let written = file.write_all(text.as_bytes()).and_then(|()| file.set_len(text.len() as u64));
            written.and_then(|()| file.sync_all()).map_err(|cause| file_error(path, cause))
        }
        written => written,
    }
}

fn file_error(path: &Path, cause: io::Error) -> IdentityError {
    IdentityError::File { path: path.to_path_buf(), cause }
}

/// The last boot that opened the store, and its node ID. Saved as `BOOT NODE` both in the store and with the
/// identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BootMark {
    boot: u64,
    node: NodeId,
}

impl BootMark {
    fn read(path: &Path) -> Option<BootMark> {
        let text = fs::read_to_string(path).ok()?;
        let (boot, node) = text.trim().split_once(' ')?;
        Some(BootMark { boot: boot.parse().ok()?, node: NodeId(u64::from_str_radix(node, 16).ok()?) })
    }

    fn write(self, path: &Path) -> Result<(), IdentityError> {
        write_number(path, &format!("{} {}", self.boot, self.node))
    }
}

/// Records, in the store and with the identity, that this boot opened the store.
pub fn record_store_opened(data: &Path, boot: u64, node: NodeId) -> Result<(), IdentityError> {
    let identity_mark_path = data.join("member").join(STORE_SEEN_FILE);
    let mark = BootMark { boot, node };
    let Err(error) = mark.write(&Stores::in_data_dir(data).boot_file()) else {
        return mark.write(&identity_mark_path);
    };

    // A full disk must not prevent the start. The identity's mark must then not be ahead of the store's.
    tracing::warn!(%error, "cannot record this start in the store: rollback detection relies on earlier starts only");
    if identity_mark_path.exists() { Ok(()) } else { BootMark { boot: 0, node }.write(&identity_mark_path) }
}

/// Detects a store that was rolled back to an older copy. Returns the boot that the store recorded and the
/// latest boot. Another node's store is not reported here: opening it fails.
pub fn detect_store_rollback(data: &Path) -> Option<(u64, u64)> {
    let store_mark = BootMark::read(&Stores::in_data_dir(data).boot_file())?;
    let identity_mark = BootMark::read(&data.join("member").join(STORE_SEEN_FILE))?;
    (store_mark.node == identity_mark.node && store_mark.boot < identity_mark.boot)
        .then_some((store_mark.boot, identity_mark.boot))
}

/// Creates a directory that only root can enter.
pub fn create_private_directory(path: &Path) -> Result<(), IdentityError> {
    let created = images::durable::create_directory(path, 0o700);
    created.map_err(|cause| IdentityError::File { path: path.to_path_buf(), cause })
}

/// Writes a file of the runtime directory, with mode 0600. It is not synced, because no boot keeps it.
pub fn write_runtime_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?.write_all(bytes)
}

/// Replaces a file atomically and durably, with mode 0600.
pub fn write_durably(path: &Path, bytes: &[u8]) -> Result<(), IdentityError> {
    write_chunks_durably(path, std::iter::once(bytes))
}

/// Like [`write_durably`], for content that is produced in chunks.
pub fn write_chunks_durably<P: AsRef<[u8]>>(
    path: &Path,
    chunks: impl Iterator<Item = P>,
) -> Result<(), IdentityError> {
    let to_error = |cause| IdentityError::File { path: path.to_path_buf(), cause };
    let temporary = path.with_extension(TEMPORARY_EXTENSION);
    if let Err(cause) = write_synced(&temporary, chunks).and_then(|()| fs::rename(&temporary, path)) {
        // Frees the space of the partial file.
        let _ = fs::remove_file(&temporary);
        return Err(to_error(cause));
    }

    let directory = path.parent().unwrap_or(Path::new("/"));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(to_error)
}

fn write_synced<P: AsRef<[u8]>>(path: &Path, chunks: impl Iterator<Item = P>) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?;
    let mut unsynced = 0;
    for chunk in chunks {
        file.write_all(chunk.as_ref())?;
        unsynced += chunk.as_ref().len();

        if unsynced >= portable::SYNC_INTERVAL_BYTES {
            file.sync_data()?;
            unsynced = 0;
        }
    }

    file.sync_all()
}

/// Moves aside the store of a node without an identity, which is left from an interrupted restore or a lost
/// identity. It is neither deleted nor reused.
pub fn set_store_aside(data: &Path, now: i64) -> Result<(), IdentityError> {
    let member = data.join("member");
    if member.join(IDENTITY_FILE).exists() {
        return Ok(());
    }

    let seen = member.join(STORE_SEEN_FILE);
    if seen.exists() {
        fs::remove_file(&seen).map_err(|cause| IdentityError::File { path: seen, cause })?;
    }

    if let Some(kept) = Stores::in_data_dir(data).move_aside(&format!("left-{now}"))? {
        tracing::warn!(kept = %kept.display(), "found a store without a node identity and moved it aside");
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_key_is_reused_per_cluster() {
        let directory = std::env::temp_dir().join(format!("skein-joining-{}", std::process::id()));
        let first = joining_key(&directory, &[1; 32]).unwrap();
        assert_eq!(joining_key(&directory, &[1; 32]).unwrap(), first);
        assert_ne!(joining_key(&directory, &[2; 32]).unwrap(), first);

        remove_joining_keys(&directory);
        assert_ne!(joining_key(&directory, &[1; 32]).unwrap(), first);

        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn boots_are_counted_across_restarts() {
        let directory = std::env::temp_dir().join(format!("skein-boot-{}", std::process::id()));
        create_private_directory(&directory.join("member")).unwrap();
        assert_eq!(next_boot(&directory).unwrap(), 1);
        assert_eq!(next_boot(&directory).unwrap(), 2);
        assert!(Identity::load(&directory).unwrap().is_none());

        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn store_rollback_is_detected() {
        let data = std::env::temp_dir().join(format!("skein-older-{}", std::process::id()));
        let stores = Stores::in_data_dir(&data);
        create_private_directory(&data.join("member")).unwrap();
        create_private_directory(&stores.log_dir()).unwrap();

        let me = NodeId(0xab);
        record_store_opened(&data, 3, me).unwrap();
        assert_eq!(detect_store_rollback(&data), None);

        let copy = fs::read(stores.boot_file()).unwrap();
        record_store_opened(&data, 4, me).unwrap();
        assert_eq!(detect_store_rollback(&data), None);
        assert_eq!(next_boot(&data).unwrap(), 5, "even if the boot counter is lost");

        fs::write(stores.boot_file(), copy).unwrap();
        assert_eq!(detect_store_rollback(&data), Some((3, 4)));

        fs::write(stores.boot_file(), "3 cd").unwrap();
        assert_eq!(detect_store_rollback(&data), None, "another node's store is not a rollback");

        record_store_opened(&data, 6, me).unwrap();

        // If the store's mark cannot be written, the identity's mark does not get ahead of it.
        let temporary = stores.boot_file().with_extension(TEMPORARY_EXTENSION);
        fs::create_dir(&temporary).unwrap();
        record_store_opened(&data, 7, me).unwrap();
        assert_eq!(detect_store_rollback(&data), None);

        fs::remove_file(data.join("member").join(STORE_SEEN_FILE)).unwrap();
        record_store_opened(&data, 8, me).unwrap();
        assert_eq!(detect_store_rollback(&data), None);
        assert!(
            data.join("member").join(STORE_SEEN_FILE).exists(),
            "the store's existence is still recorded"
        );

        stores.move_aside("of-old").unwrap();
        assert_eq!(detect_store_rollback(&data), None, "a new store is not a rollback");

        fs::remove_dir_all(&data).unwrap();
    }
}
