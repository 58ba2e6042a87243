//! `skein kubeconfig`: prints a kubeconfig with a new credential, or merges it into an existing one.
//!
//! Merging preserves other clusters, and never overwrites a different cluster of the same name.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::Path;

use api::skein_v1::{Endpoint, NewCredential, RENEWABLE_UNTIL_FIELD};
use clap::Args;
use serde_json::{Value, json};

use super::authentication;
use crate::client::{Client, kubeconfig};
use crate::commands::{CommandError, durations};
use crate::output;

pub(super) const CA_DATA_FIELD: &str = "certificate-authority-data";

#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// Merge into ~/.kube/config, or the file in KUBECONFIG, and make it the current context.
    #[arg(long)]
    merge: bool,
    /// Name of the cluster and context in the kubeconfig.
    #[arg(long, default_value = "skein")]
    name: String,
    /// Issue the credential to this user instead of an administrator. The context is named USER@NAME.
    #[arg(long, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Make the credential a member of this group (repeatable).
    #[arg(long, requires = "user")]
    group: Vec<String>,
    /// Lifetime of the credential, such as 8h or 30d [default: 365d].
    #[arg(long, value_name = "DURATION", value_parser = durations::lifetime)]
    ttl: Option<u64>,
    /// Let the holder renew the credential, until this long after now, such as 1095d [default: not renewable].
    #[arg(long, value_name = "DURATION", value_parser = durations::lifetime)]
    renewable_for: Option<u64>,
    /// Issue no credential, and sign in with the cluster's OpenID Connect provider instead. Name its issuer if there are several.
    #[arg(long, value_name = "ISSUER", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["user", "ttl", "renewable_for"])]
    oidc: Option<String>,
    /// Request this scope besides openid (repeatable) [default: those of email, profile, groups and offline_access that the provider lists].
    #[arg(long, value_name = "SCOPE", requires = "oidc", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    oidc_scope: Vec<String>,
    /// Namespace that commands use by default in this context.
    #[arg(long, value_name = "NAMESPACE", value_parser = namespace)]
    default_namespace: Option<String>,
}

fn namespace(name: &str) -> Result<String, String> {
    let problem = api::names::problem(api::names::NameForm::Label, name);
    problem.map_or(Ok(name.into()), |reason| Err(reason.to_string()))
}

impl Kubeconfig {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let mut new_config = match &self.oidc {
            Some(issuer) => with_names(
                authentication::kubeconfig(client, issuer, &self.oidc_scope).await?,
                &self.name,
                Some("oidc"),
            ),
            None => with_names(self.issue(client).await?, &self.name, self.user.as_deref()),
        };
        if let Some((context, namespace)) =
            new_config.pointer_mut("/contexts/0/context").zip(self.default_namespace)
        {
            context["namespace"] = json!(namespace);
        }

        if !self.merge {
            output::raw(&output::yaml(&new_config));
            return Ok(());
        }

        let path = kubeconfig::default_paths().into_iter().next().ok_or_else(|| {
            CommandError::Failed(
                "HOME is not set: specify the file in KUBECONFIG, for example KUBECONFIG=./kubeconfig".into(),
            )
        })?;

        let file_error = |reason: String| CommandError::Failed(format!("{}: {reason}", path.display()));
        let old_config = match std::fs::read_to_string(&path) {
            Ok(text) => read(&text).map_err(file_error)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Value::Null,
            Err(cause) => return Err(CommandError::File { path, cause }),
        };

        let merged_config = merge(old_config, new_config).map_err(file_error)?;
        write(&path, &output::yaml(&merged_config))
            .map_err(|cause| CommandError::File { path: path.clone(), cause })?;
        println!(
            "Updated {}: the current context is now {}.",
            path.display(),
            merged_config["current-context"]
        );

        Ok(())
    }

    async fn issue(&self, client: &Client) -> Result<Value, CommandError> {
        let endpoint = match &self.user {
            Some(user) => Endpoint::CreateUserCredential(user),
            None if client.is_remote() => {
                let reason = "only root on a node can issue an administrator's kubeconfig: run the command there, or add --user";
                return Err(CommandError::Failed(reason.into()));
            }
            // Older agents have only this route.
            None if self.ttl.is_none() && self.renewable_for.is_none() => {
                return Ok(client.get(&Endpoint::Kubeconfig.path()).await?);
            }
            None => Endpoint::CreateAdminCredential,
        };

        let request = NewCredential {
            groups: self.group.clone(),
            ttl_seconds: self.ttl,
            renewable_seconds: self.renewable_for,
        };
        let mut config: Value = client.post(&endpoint.path(), &request).await?;

        let renewable_until = config.as_object_mut().and_then(|fields| fields.remove(RENEWABLE_UNTIL_FIELD));
        if self.renewable_for.is_some() && renewable_until.is_none() {
            return Err(CommandError::OlderAgent);
        }

        Ok(config)
    }
}

/// A user's entries get their own names, so that merging them keeps the administrator's.
pub(super) fn with_names(mut config: Value, name: &str, user: Option<&str>) -> Value {
    let (context, user) = match user {
        Some(user) => (format!("{user}@{name}"), format!("{user}@{name}")),
        None => (name.into(), format!("{name}-admin")),
    };
    for (pointer, value) in [
        ("/clusters/0/name", name),
        ("/contexts/0/name", &context),
        ("/contexts/0/context/cluster", name),
        ("/current-context", &context),
        ("/users/0/name", &user),
        ("/contexts/0/context/user", &user),
    ] {
        if let Some(field) = config.pointer_mut(pointer) {
            *field = json!(value);
        }
    }

    config
}

pub(super) fn read(text: &str) -> Result<Value, String> {
    match api::document::yaml::read(text).into_iter().next() {
        None => Ok(Value::Null),
        Some(Ok((_, document))) if document.value.is_object() || document.value.is_null() => {
            Ok(document.value)
        }
        Some(Ok(_)) => Err("not a kubeconfig file: move or rename it first".into()),
        Some(Err(error)) => Err(format!("cannot parse the file, so it was not changed: {error}")),
    }
}

/// New entries replace those of the same name, if they belong to the same cluster.
pub(super) fn merge(old_config: Value, new_config: Value) -> Result<Value, String> {
    let Value::Object(mut fields) = old_config else { return Ok(new_config) };
    let new_cluster = &new_config["clusters"][0];
    let mut clusters = fields.get("clusters").and_then(Value::as_array).into_iter().flatten();
    if let Some(existing_cluster) = clusters.find(|cluster| cluster["name"] == new_cluster["name"])
        && existing_cluster["cluster"][CA_DATA_FIELD] != new_cluster["cluster"][CA_DATA_FIELD]
    {
        let name = new_cluster["name"].as_str().unwrap_or("");
        return Err(format!(
            "\"{name}\" already refers to another cluster: choose a different name with --name"
        ));
    }

    for list in ["clusters", "users", "contexts"] {
        let mut entries = fields.get(list).and_then(Value::as_array).cloned().unwrap_or_default();
        entries.retain(|entry| entry["name"] != new_config[list][0]["name"]);
        entries.push(new_config[list][0].clone());
        fields.insert(list.into(), json!(entries));
    }

    for field in ["apiVersion", "kind", "current-context"] {
        fields.insert(field.into(), new_config[field].clone());
    }

    Ok(Value::Object(fields))
}

/// Writes atomically, readable only by the owner of the previous file, or else of the directory.
pub(super) fn write(path: &Path, text: &str) -> std::io::Result<()> {
    // Preserve a symlink by writing to its target.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_path_buf());

    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !directory.exists() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        if let Some(parent) = directory.parent() {
            let owner = parent.metadata()?;
            chown(directory, Some(owner.uid()), Some(owner.gid()))?;
        }
    }

    let owner = path.metadata().or_else(|_| directory.metadata())?;
    // Created with owner-only permissions.
    let file = tempfile::NamedTempFile::new_in(directory)?;
    std::fs::write(file.path(), text)?;
    // Only root can give a file away. Others keep it, as in /tmp.
    if nix::unistd::geteuid().is_root() {
        chown(file.path(), Some(owner.uid()), Some(owner.gid()))?;
    }
    file.as_file().sync_all()?;
    file.persist(&path)?;

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn skein_config(certificate: &str) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "skein",
            "clusters": [{"name": "skein", "cluster": {"server": "s", CA_DATA_FIELD: certificate}}],
            "users": [{"name": "skein-admin", "user": {"client-key-data": certificate}}],
            "contexts": [{"name": "skein", "context": {"cluster": "skein", "user": "skein-admin"}}],
        })
    }

    #[test]
    fn other_clusters_are_preserved_and_never_overwritten() {
        let other = "clusters:\n- name: work\n  cluster: {server: w}\ncurrent-context: work\npreferences: {colors: true}\n";
        let merged = merge(read(other).unwrap(), skein_config("a")).unwrap();
        assert_eq!(merged["clusters"][0]["cluster"]["server"], "w");

        assert_eq!(
            (&merged["current-context"], &merged["preferences"]["colors"]),
            (&json!("skein"), &json!(true))
        );
        assert_eq!(
            merge(merged.clone(), skein_config("a")).unwrap(),
            merged,
            "a second time changes nothing"
        );
        assert!(merge(merged.clone(), skein_config("b")).unwrap_err().contains("--name"));

        let both = merge(merged, with_names(skein_config("b"), "second", None)).unwrap();
        assert_eq!(both["clusters"].as_array().unwrap().len(), 3);
        assert_eq!(both["contexts"][1]["context"], json!({"cluster": "second", "user": "second-admin"}));

        let with_user =
            merge(skein_config("a"), with_names(skein_config("a"), "skein", Some("admin"))).unwrap();
        assert_eq!(
            (&with_user["users"][0], &with_user["contexts"][1]["name"]),
            (&skein_config("a")["users"][0], &json!("admin@skein"))
        );
        assert_eq!(merge(read("").unwrap(), skein_config("a")).unwrap(), skein_config("a"));
        assert!(read("a: [").is_err() && read("text").is_err());
    }

    #[test]
    fn the_directory_and_the_file_are_private_to_their_owner() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(".kube/config");
        write(&path, "one").unwrap();
        write(&path, "two").unwrap();
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "two");

        let link = home.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        write(&link, "three").unwrap();
        assert!(link.is_symlink());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three");
    }
}
