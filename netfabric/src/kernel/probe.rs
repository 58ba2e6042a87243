//! Checks at startup that the kernel supports the required features. The checks run in a temporary network
//! namespace, never in the host's.

use std::io;
use std::net::Ipv4Addr;

use nix::sched::{CloneFlags, unshare};

use super::nft::{self, NftError};
use super::rtnl::{Routing, links};
use crate::net::{LinkName, Mac};

/// The first version of nft that accepts our rules.
const OLDEST_NFT: [u32; 3] = [1, 0, 2];

/// A missing feature, with its remedy.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// A namespace cannot be created: the process is not root, or it is forbidden.
    #[error("cannot create a network namespace: {0}; the agent needs root (CAP_SYS_ADMIN and CAP_NET_ADMIN)")]
    Namespace(#[source] io::Error),
    /// The kernel lacks VXLAN support.
    #[error(
        "this kernel cannot create VXLAN devices ({0}): load the module (modprobe vxlan) or install the kernel's full module package"
    )]
    Vxlan(#[source] io::Error),
    /// The nft program is missing.
    #[error("{0}")]
    Program(#[source] NftError),
    /// The nft program does not understand our rules.
    #[error(
        "nft {version} does not support skein's rules ({source}): upgrade the nftables package; skein needs 1.0.2 or newer"
    )]
    OldProgram { version: String, source: NftError },
    /// The kernel lacks something that our rules use.
    #[error(
        "this kernel does not support skein's nftables rules ({0}): load nf_tables, nft_chain_nat, nft_masq, nft_numgen, \
         nft_reject_inet (modprobe), or install the kernel's full module package"
    )]
    Rules(#[source] NftError),
}

/// Tests each feature once. `rules` is a script that uses every nftables feature that we need.
#[expect(clippy::disallowed_methods, reason = "driver: the thread is joined here")]
pub fn probe(rules: String) -> Result<(), ProbeError> {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|error| ProbeError::Namespace(error.into()))?;
        let routing = Routing::open().map_err(ProbeError::Vxlan)?;
        let link = LinkName::of_overlay(0);
        let local = (Ipv4Addr::LOCALHOST, 4789).into();
        links::create_vxlan(&routing, &link, 1, local, Mac::of_overlay("probe", 0), 1450)
            .map_err(ProbeError::Vxlan)?;

        nft::run_once(&rules, |_| ()).map_err(|error| attribute_error(error, nft::version()))
    });

    thread
        .join()
        .unwrap_or_else(|_| Err(ProbeError::Namespace(io::Error::other("the probing thread panicked"))))
}

/// Decides whether nft or the kernel rejected the rules.
fn attribute_error(error: NftError, version: Option<String>) -> ProbeError {
    let is_old = |version: &str| version.split('.').map_while(|part| part.parse::<u32>().ok()).lt(OLDEST_NFT);
    match (&error, version) {
        (NftError::Start(_) | NftError::Crashed(_), _) => ProbeError::Program(error),
        // nft introduces the kernel's errors with these words.
        (_, Some(version)) if is_old(&version) || !error.to_string().contains("Could not process rule") => {
            ProbeError::OldProgram { version, source: error }
        }
        _ => ProbeError::Rules(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs root, like all tests that use the kernel.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "a namespace belongs to a thread")]
    fn unsupported_interface_kind_is_reported_needs_root() {
        let thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            links::create(&Routing::open().unwrap(), "skx0", "no-such-kind").unwrap_err()
        });
        let error = thread.join().unwrap();
        assert_eq!(error.raw_os_error(), Some(libc::EOPNOTSUPP));

        let text = ProbeError::Vxlan(error).to_string();
        assert!(
            text.starts_with("this kernel cannot create VXLAN devices (Operation not supported"),
            "{text}"
        );
        assert!(text.contains("modprobe vxlan"), "{text}");
    }

    #[test]
    fn kernel_is_blamed_only_for_its_own_errors() {
        let text = |error: &str, version: &str| {
            attribute_error(NftError::Refused(error.into()), Some(version.into())).to_string()
        };

        let syntax_error = "Error: syntax error";
        let kernel_error = "Error: Could not process rule: No such file";
        assert!(text(syntax_error, "0.9.8").starts_with("nft 0.9.8 does not support"));
        assert!(text(kernel_error, "0.9.8").starts_with("nft 0.9.8 does not support"));
        assert!(text(syntax_error, "1.0.2").starts_with("nft 1.0.2 does not support"));
        assert!(text(kernel_error, "1.0.10").starts_with("this kernel does not support"));
    }

    #[test]
    fn missing_feature_is_reported_with_its_remedy() {
        let program = ProbeError::Program(NftError::Start(io::ErrorKind::NotFound.into()));
        assert!(program.to_string().contains(&portable::packages::Package::Nftables.advice()), "{program}");
        let rules = ProbeError::Rules(NftError::Refused("Could not process rule: No such file".to_owned()));
        assert!(rules.to_string().contains("nft_numgen"), "{rules}");
    }
}
