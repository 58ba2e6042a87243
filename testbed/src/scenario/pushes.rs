//! Pushes small numbered images to the built-in registry from outside the cluster, and pulls them again.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::time::Duration;

use serde_json::json;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session};
use crate::clock;
use crate::cluster::NodeState;

const USER: &str = "chaos";
const PASSWORD: &str = "chaos-testing";
const REPOSITORY: &str = "https://registry.skein:5000/v2/chaos/image";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// How long an image may stay unavailable in a converged cluster before it counts as lost.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Registry {
    /// Holds the CA certificate and curl's input.
    directory: TempDir,
}

/// The layer, configuration and manifest of an image. All are text.
pub fn image(number: u64) -> io::Result<[String; 3]> {
    let content = number.to_string();
    let mut header = tar::Header::new_ustar();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);

    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header, "number", content.as_bytes())?;

    let layer = String::from_utf8(tar.into_inner()?).map_err(io::Error::other)?;
    let config = json!({"architecture": api::ARCHITECTURE, "os": "linux", "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]}});
    let config = config.to_string();
    let descriptor = |kind: &str, blob: &str| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest(blob), "size": blob.len()});
    let manifest = json!({
        "schemaVersion": 2, "mediaType": MANIFEST_TYPE,
        "config": descriptor("config.v1+json", &config), "layers": [descriptor("layer.v1.tar", &layer)],
    });

    Ok([layer, config, manifest.to_string()])
}

pub fn digest(blob: &str) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(blob)))
}

impl Registry {
    pub fn prepare(session: &Session) -> Result<Registry, RunError> {
        session.skein(&["user", "add", USER, "--password-stdin"], PASSWORD.as_bytes(), COMMAND_LIMIT)?;
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("ca.crt"), session.skein(&["registry", "ca"], b"", COMMAND_LIMIT)?)?;
        Ok(Registry { directory })
    }

    /// Runs curl against the running node that `turn` selects. None if a request failed.
    fn curl(&self, session: &Session, turn: u64, args: &[&str]) -> io::Result<Option<String>> {
        let mut nodes = session.cluster.nodes();
        nodes.retain(|node| node.state == NodeState::Running);

        let Some(node) = nodes.get(turn as usize % nodes.len().max(1)) else { return Ok(None) };
        let resolve = format!("registry.skein:5000:{}", node.address);

        let ca = self.directory.path().join("ca.crt");
        let login = format!("{USER}:{PASSWORD}");
        let ca = ca.to_string_lossy();
        let curl = [
            "curl",
            "-qsf",
            "--fail-early",
            "-m",
            "10",
            "--noproxy",
            "*",
            "--resolve",
            &resolve,
            "--cacert",
            &ca,
            "-u",
            &login,
        ];

        Ok(session.cluster.outside().run([&curl, args].concat())?.ok().ok())
    }

    /// Whether the registry acknowledged the image.
    pub fn push(&self, session: &Session, number: u64) -> io::Result<bool> {
        let [layer, config, manifest] = image(number)?;
        let upload = |blob: &str| {
            ("POST", format!("blobs/uploads/?digest={}", digest(blob)), "application/octet-stream")
        };
        let tag = ("PUT", format!("manifests/{number}"), MANIFEST_TYPE);
        let file = self.directory.path().join("body");

        for (body, (method, path, kind)) in
            [(&layer, upload(&layer)), (&config, upload(&config)), (&manifest, tag)]
        {
            fs::write(&file, body)?;
            let data = format!("@{}", file.display());
            let header = format!("Content-Type: {kind}");
            let url = format!("{REPOSITORY}/{path}");
            let args = ["-X", method, "-H", &header, "--data-binary", &data, "-w", "%{http_code}", &url];
            if self.curl(session, number, &args)?.as_deref() != Some("201") {
                return Ok(false);
            }
        }

        Ok(true)
    }

    fn is_intact(&self, session: &Session, number: u64, turn: u64) -> io::Result<bool> {
        let parts = image(number)?;
        let [layer, config] =
            [&parts[0], &parts[1]].map(|blob| format!("{REPOSITORY}/blobs/{}", digest(blob)));
        let accept = format!("Accept: {MANIFEST_TYPE}");
        let manifest = format!("{REPOSITORY}/manifests/{number}");
        Ok(self.curl(session, turn, &["-H", &accept, &layer, &config, &manifest])? == Some(parts.concat()))
    }

    /// The images that can be pulled with exactly the bytes that were pushed.
    pub fn pull_all(
        &self,
        session: &Session,
        mut missing_numbers: Vec<u64>,
    ) -> Result<BTreeSet<u64>, RunError> {
        let mut intact_numbers = BTreeSet::new();
        let mut deadline = None;
        for round in 1.. {
            for &number in &missing_numbers {
                if self.is_intact(session, number, number + round)? {
                    intact_numbers.insert(number);
                }
                // Only checks for an interrupt.
                session.sleep(Duration::ZERO)?;
            }

            missing_numbers.retain(|number| !intact_numbers.contains(number));
            if missing_numbers.is_empty()
                || clock::now() > *deadline.get_or_insert(clock::now() + RETRY_TIMEOUT)
            {
                break;
            }

            session.sleep(Duration::from_secs(1))?;
        }

        Ok(intact_numbers)
    }
}
