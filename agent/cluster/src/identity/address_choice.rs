//! The record of which address is this node's own, and how it was chosen. The identity has the address in use.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{IdentityError, create_private_directory, write_durably};

/// In `DATA/member`.
pub(super) const FILE: &str = "address.json";

/// What an operator has specified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Pin {
    Address,
    Interface,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Choice {
    /// The address to which the node returns.
    pub address: IpAddr,
    /// Where it was last seen.
    pub interface: Option<String>,
    #[serde(default)]
    pub is_tunnel: bool,
    pub pin: Option<Pin>,
    /// The interface's other addresses at that time. None of them is a new lease.
    #[serde(default)]
    pub secondaries: BTreeSet<IpAddr>,
    /// The interface of the address that the node uses while its own is missing.
    pub fallback_interface: Option<String>,
}

impl Choice {
    /// An address that has not been seen on an interface yet.
    pub fn new(address: IpAddr, pin: Option<Pin>) -> Choice {
        Choice {
            address,
            interface: None,
            is_tunnel: false,
            pin,
            secondaries: BTreeSet::new(),
            fallback_interface: None,
        }
    }

    /// Releases before 0.4.0 kept no record. The address in use is then the node's own.
    pub fn load(data: &Path, in_use: IpAddr) -> Choice {
        let path = data.join("member").join(FILE);
        let saved = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Choice>(&bytes)?));

        saved.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                warn!(path = %path.display(), %error, "cannot read how this node's address was chosen: repeat an explicit choice with 'skein node set-address'");
            }
            Choice::new(in_use, None)
        })
    }

    pub fn save(&self, data: &Path) -> Result<(), IdentityError> {
        let directory = data.join("member");
        create_private_directory(&directory)?;
        write_durably(&directory.join(FILE), &serde_json::to_vec(self).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_truncated_record_yields_the_address_in_use() {
        let data = std::env::temp_dir().join(format!("skein-address-choice-{}", std::process::id()));
        let in_use = IpAddr::from([10, 0, 0, 2]);
        assert_eq!(Choice::load(&data, in_use), Choice::new(in_use, None));

        let choice = Choice::new([10, 0, 0, 1].into(), Some(Pin::Interface));
        choice.save(&data).unwrap();
        assert_eq!(Choice::load(&data, in_use), choice);

        let path = data.join("member").join(FILE);
        let bytes = std::fs::read(&path).unwrap();
        for length in 0..bytes.len() {
            std::fs::write(&path, &bytes[..length]).unwrap();
            assert_eq!(Choice::load(&data, in_use), Choice::new(in_use, None));
        }

        std::fs::remove_dir_all(&data).unwrap();
    }
}
