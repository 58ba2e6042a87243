//! What an installation leaves on the operator's machine: the kubeconfig and the recovery key.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::client::kubeconfig::default_paths;
use crate::commands::CommandError;
use crate::commands::cluster::kubeconfig::{self, CA_DATA_FIELD};
use crate::output;

/// One cluster's entries in a kubeconfig.
pub struct Kubeconfig {
    pub path: PathBuf,
    name: String,
    content: Value,
}

impl Kubeconfig {
    /// Of several default files, it takes the one that has the name, as kubectl does.
    pub fn find(path: Option<&Path>, name: &str) -> Result<Kubeconfig, CommandError> {
        let paths = path.map_or_else(default_paths, |path| vec![path.into()]);
        let files = paths.iter().map(|path| Kubeconfig::load(path, name)).collect::<Result<Vec<_>, _>>()?;

        let file = files.into_iter().min_by_key(|file| !file.is_name_taken());
        file.ok_or_else(|| CommandError::Failed("HOME is not set: name a file with --kubeconfig".into()))
    }

    fn load(path: &Path, name: &str) -> Result<Kubeconfig, CommandError> {
        let content = kubeconfig::read(&read_if_present(path)?).map_err(|reason| failure(path, &reason))?;
        Ok(Kubeconfig { path: path.into(), name: name.into(), content })
    }

    fn entry(&self, list: &str) -> Option<&Value> {
        self.content[list].as_array()?.iter().find(|entry| entry["name"] == self.name)
    }

    pub fn has_context(&self) -> bool {
        self.entry("contexts").is_some()
    }

    pub fn is_name_taken(&self) -> bool {
        self.has_context() || self.entry("clusters").is_some()
    }

    /// `cluster` is an entry of `clusters`, as an agent issues it. During a rotation, it has two authorities.
    pub fn describes(&self, cluster: &Value) -> bool {
        let trusted = self.entry("clusters").map(authorities).unwrap_or_default();
        authorities(cluster).iter().any(|authority| trusted.contains(authority))
    }

    /// Adds a kubeconfig that an agent has issued, as `skein kubeconfig --merge` does.
    pub fn merge(&self, issued: Value) -> Result<(), CommandError> {
        // The file may have changed during the installation.
        let current = Kubeconfig::load(&self.path, &self.name)?;
        let merged = kubeconfig::merge(current.content, kubeconfig::with_names(issued, &self.name, None));

        self.write(&merged.map_err(|reason| failure(&self.path, &reason))?)
    }

    /// Follows new nodes and a new API address. A server that the user has chosen stays.
    pub fn update_servers(&self, before: &Value, after: &Value) -> Result<(), CommandError> {
        let old_content = Kubeconfig::load(&self.path, &self.name)?.content;
        let mut content = old_content.clone();
        let mut entries = content["clusters"].as_array_mut().into_iter().flatten();
        let Some(entry) = entries.find(|entry| entry["name"] == self.name) else { return Ok(()) };

        if entry["cluster"]["server"] == before["cluster"]["server"] {
            entry["cluster"]["server"] = after["cluster"]["server"].clone();
        }
        if let Some(extensions) = after["cluster"].get("extensions") {
            entry["cluster"]["extensions"] = extensions.clone();
        }

        if content == old_content { Ok(()) } else { self.write(&content) }
    }

    fn write(&self, content: &Value) -> Result<(), CommandError> {
        kubeconfig::write(&self.path, &output::yaml(content)).map_err(file_error(&self.path))
    }
}

fn authorities(cluster: &Value) -> Vec<CertificateDer<'static>> {
    let pem = STANDARD.decode(cluster["cluster"][CA_DATA_FIELD].as_str().unwrap_or("")).unwrap_or_default();
    CertificateDer::pem_slice_iter(&pem).flatten().collect()
}

/// Where a recovery key is saved. The default is not beside the cluster file, which is probably in Git.
pub struct KeyFile<'a> {
    pub chosen: Option<&'a Path>,
    pub kubeconfig: &'a Path,
}

impl KeyFile<'_> {
    fn path(&self, cluster: &str) -> PathBuf {
        let id: String = cluster.chars().filter(char::is_ascii_alphanumeric).collect();
        self.chosen
            .map_or_else(|| self.kubeconfig.with_file_name(format!("skein-{id}.recovery-key")), PathBuf::from)
    }

    pub fn exists(&self, cluster: &str) -> bool {
        self.path(cluster).exists()
    }

    /// Fails if the key could not be saved. `cluster` is `None` before it exists.
    pub fn check(&self, cluster: Option<&str>) -> Result<(), CommandError> {
        let cluster = cluster.unwrap_or("new");
        let path = self.path(cluster);
        if path == self.kubeconfig || path == Path::new("-") || (path.exists() && !path.is_file()) {
            return Err(failure(&path, "--recovery-key needs a regular file of its own"));
        }

        self.earlier_keys(cluster)?;
        check_writable(&path)
    }

    fn earlier_keys(&self, cluster: &str) -> Result<String, CommandError> {
        let path = self.path(cluster);
        let text = read_if_present(&path)?;

        match text.strip_prefix(&heading(cluster)) {
            Some(keys) => Ok(keys.into()),
            None if text.is_empty() => Ok(text),
            None => Err(failure(
                &path,
                "it exists, and may hold another key: name a new file with --recovery-key",
            )),
        }
    }

    /// Returns once the key is on the disk. Earlier keys stay below it, for the snapshots of their time.
    pub fn save(&self, cluster: &str, key: &str) -> Result<PathBuf, CommandError> {
        let path = self.path(cluster);
        let text = format!("{}{key}\n{}", heading(cluster), self.earlier_keys(cluster)?);

        write_durably(&path, &text).map_err(file_error(&path))?;
        Ok(path)
    }
}

fn heading(cluster: &str) -> String {
    format!("# Recovery keys of cluster {cluster}, newest first\n")
}

pub fn check_writable(path: &Path) -> Result<(), CommandError> {
    temporary_beside(path).map(drop).map_err(file_error(path))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Only its owner can read it.
fn temporary_beside(path: &Path) -> io::Result<NamedTempFile> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory_of(path))?;
    NamedTempFile::new_in(directory_of(path))
}

fn write_durably(path: &Path, text: &str) -> io::Result<()> {
    let mut file = temporary_beside(path)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;

    file.persist(path)?;
    File::open(directory_of(path))?.sync_all()
}

fn read_if_present(path: &Path) -> Result<String, CommandError> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result.map_err(file_error(path)),
    }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> CommandError {
    move |cause| CommandError::File { path: path.into(), cause }
}

fn failure(path: &Path, reason: &str) -> CommandError {
    CommandError::Failed(format!("{}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde_json::json;

    use super::*;
    use crate::commands::cluster::recovery::read_recovery_key;

    #[test]
    fn no_recovery_key_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys/key");
        let file = KeyFile { chosen: Some(&path), kubeconfig: Path::new("config") };

        file.check(None).unwrap();
        file.save("one", "skein-recovery1.aa").unwrap();
        file.save("one", "skein-recovery1.bb").unwrap();
        assert!(file.check(None).is_err() && file.save("two", "skein-recovery1.cc").is_err());

        assert_eq!(read_recovery_key(&path).unwrap(), "skein-recovery1.bb");
        assert!(read_if_present(&path).unwrap().ends_with("skein-recovery1.aa\n"));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    fn cluster(server: &str, authorities: &[&str]) -> Value {
        let pem = |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let data = STANDARD.encode(authorities.iter().map(pem).collect::<String>());
        json!({"name": "skein", "cluster": {"server": server, CA_DATA_FIELD: data}})
    }

    #[test]
    fn a_kubeconfig_knows_its_cluster_and_keeps_a_chosen_server() {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, json!({"clusters": [cluster("first", &["AAAA"])]}).to_string()).unwrap();
        let load = || Kubeconfig::find(Some(file.path()), "skein").unwrap();

        assert!(load().is_name_taken() && !load().has_context());
        assert!(load().describes(&cluster("", &["BBBB", "AAAA"])));
        assert!(!load().describes(&cluster("", &["BBBB"])));

        for (issued_server, expected) in [("other", "first"), ("first", "stable")] {
            load().update_servers(&cluster(issued_server, &[]), &cluster("stable", &[])).unwrap();
            assert_eq!(load().entry("clusters"), Some(&cluster(expected, &["AAAA"])));
        }
    }
}
