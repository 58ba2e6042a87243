//! The node's WireGuard keys and the last setting that it applied, in one file that only root can read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use agent_cluster::identity::{self, IdentityError};
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::keyring::{public_key_from_hex, random_key_bytes};
use agent_members::members::encryption::phases::Setting;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// `None` until a quorum has confirmed a setting to this node.
    pub setting: Option<Setting>,
    /// The private keys in hex, by generation.
    keys: BTreeMap<u64, String>,
}

fn path(data: &Path) -> PathBuf {
    data.join("member").join(identity::ENCRYPTION_FILE)
}

impl Saved {
    /// A node without the file has never used encryption. One that cannot read it knows nothing.
    pub fn load(data: &Path) -> Saved {
        match std::fs::read(path(data)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Saved::default().for_setting(Setting::default())
            }
            result => result.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default(),
        }
    }

    pub fn save(&self, data: &Path) -> Result<(), IdentityError> {
        identity::create_private_directory(&data.join("member"))?;
        identity::write_durably(&path(data), &serde_json::to_vec(self).unwrap_or_default())
    }

    /// The state for this setting: with keys for its generations, and no others.
    pub fn for_setting(&self, setting: Setting) -> Saved {
        let key = |id| self.key(id).map_or_else(random_key_bytes, |key| *key.to_bytes());
        let keys = setting.generations().map(|generation| (generation.id, hex::encode(key(generation.id))));
        Saved { setting: Some(setting), keys: keys.collect() }
    }

    pub fn key(&self, generation: u64) -> Option<SealKey> {
        self.keys.get(&generation).and_then(|text| public_key_from_hex(text)).map(SealKey::from_bytes)
    }

    /// The public keys in hex, by generation.
    pub fn public_keys(&self) -> BTreeMap<u64, String> {
        self.keys.keys().filter_map(|id| Some((*id, hex::encode(self.key(*id)?.public())))).collect()
    }
}
