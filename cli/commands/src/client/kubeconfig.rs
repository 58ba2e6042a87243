//! Reads the servers, the credential and the namespace of one context from kubeconfig files.
//!
//! Decides without any connection whether the context is a skein cluster's, so no other cluster is ever contacted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::skein_v1::{KUBECONFIG_EXTENSION, KubeconfigNodes};
use base64::Engine;
use hyper::Uri;
use hyper::header::HeaderValue;
use portable::certificates::{SERVER_NAME, is_cluster_authority};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;
use serde_json::{Value, json};

use super::plugin::{self, Plugin};

const REMEDY: &str = "create a kubeconfig with 'skein kubeconfig' on a node";
/// The extension of a cluster that holds its settings for a credential plugin.
const PLUGIN_EXTENSION: &str = "client.authentication.k8s.io/exec";
/// Settings that only kubectl implements. Ignoring one would change the identity or the route.
const UNSUPPORTED_FIELDS: [&str; 9] = [
    "insecure-skip-tls-verify",
    "proxy-url",
    "auth-provider",
    "username",
    "password",
    "as",
    "as-uid",
    "as-groups",
    "as-user-extra",
];

/// How to reach a cluster, and as whom.
#[derive(Debug, Clone)]
pub struct Context {
    pub name: String,
    /// The files that it was read from.
    pub paths: Vec<PathBuf>,
    /// The files with private keys and tokens that those refer to, for any user.
    pub key_files: Vec<PathBuf>,
    /// The name of its entry in `users`, and the file that has it.
    pub user: String,
    pub user_path: PathBuf,
    /// Names the context and its file, for messages.
    pub title: String,
    /// `HOST:PORT` of the kubeconfig's server, then of the other nodes.
    pub servers: Vec<String>,
    pub server_name: ServerName<'static>,
    pub tls: Arc<ClientConfig>,
    pub authorization: Option<HeaderValue>,
    /// Provides the token or the certificate, if the kubeconfig has neither.
    pub plugin: Option<Arc<Plugin>>,
    pub namespace: Option<String>,
}

/// The files that kubectl reads by default, which need not exist.
pub fn default_paths() -> Vec<PathBuf> {
    let listed_paths = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let listed_paths: Vec<PathBuf> =
        std::env::split_paths(&listed_paths).filter(|path| !path.as_os_str().is_empty()).collect();
    if listed_paths.is_empty() {
        std::env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect()
    } else {
        listed_paths
    }
}

/// The settings of a cluster, user or context, and the file that they are from.
#[derive(Clone, Copy)]
struct Entry<'a> {
    path: &'a Path,
    fields: &'a Value,
}

impl<'a> Entry<'a> {
    fn text(&self, field: &str) -> Option<&'a str> {
        self.fields[field].as_str().filter(|text| !text.is_empty())
    }

    /// The file that a field names, relative to the kubeconfig.
    fn file_path(&self, field: &str) -> Option<PathBuf> {
        Some(self.path.parent().unwrap_or(self.path).join(self.text(field)?))
    }

    fn file(&self, field: &str) -> Result<Option<Vec<u8>>, String> {
        let read = |path: PathBuf| {
            std::fs::read(&path)
                .map_err(|error| format!("cannot read its {field} {}: {error}", path.display()))
        };
        self.file_path(field).map(read).transpose()
    }

    fn data_or_file(&self, field: &str) -> Result<Option<Vec<u8>>, String> {
        let Some(data) = self.text(&format!("{field}-data")) else { return self.file(field) };
        let data: String = data.split_whitespace().collect();
        let decoded = base64::engine::general_purpose::STANDARD.decode(data);
        decoded.map(Some).map_err(|error| invalid(&format!("{field}-data"), error))
    }

    fn check_support(&self) -> Result<(), String> {
        let is_set = |field: &&&str| {
            let value = &self.fields[**field];
            !(value.is_null() || *value == false || *value == "")
        };

        match UNSUPPORTED_FIELDS.iter().find(is_set) {
            Some(field) => Err(format!("skein does not support '{field}': remove it, or use kubectl")),
            None => Ok(()),
        }
    }
}

fn invalid(field: &str, error: impl std::fmt::Display) -> String {
    format!("invalid {field} ({error}): {REMEDY}")
}

fn parse(path: &Path) -> Result<Value, String> {
    let read_error =
        |reason: &dyn std::fmt::Display| format!("cannot read the kubeconfig {}: {reason}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| read_error(&error))?;
    match api::document::yaml::read(&text).into_iter().next() {
        None => Ok(Value::Null),
        Some(Ok((_, document))) if document.value.is_object() || document.value.is_null() => {
            Ok(document.value)
        }
        Some(Ok(_)) => Err(read_error(&format!("it is not a kubeconfig; {REMEDY}"))),
        Some(Err(error)) => Err(read_error(&error)),
    }
}

/// Reads the named context, or else the current one. As in kubectl, the first file that defines a name wins.
pub fn load(paths: &[PathBuf], context: Option<&str>) -> Result<Context, String> {
    let documents = paths.iter().map(|path| parse(path)).collect::<Result<Vec<Value>, String>>()?;
    let files = || paths.iter().zip(&documents).map(|(path, fields)| Entry { path, fields });

    let file_names = paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
    let find = |kind: &str, name: &str| {
        let first_entry = files().find_map(|file| {
            let entry =
                file.fields[format!("{kind}s")].as_array()?.iter().find(|entry| entry["name"] == name)?;
            Some(Entry { fields: &entry[kind], ..file })
        });

        first_entry.ok_or_else(|| {
            format!("{file_names} has no {kind} {name:?}: select another context with --context, or {REMEDY}")
        })
    };

    let name = context.or_else(|| files().find_map(|file| file.text("current-context")));
    let name = name.ok_or_else(|| {
        format!("{file_names} has no current context: select one with --context, or {REMEDY}")
    })?;
    let context = find("context", name)?;
    let title = format!("context {name:?} of {}", context.path.display());
    let context_error = |reason: String| format!("{title}: {reason}");
    let cluster = find("cluster", context.text("cluster").unwrap_or(""))?;
    let roots = roots(cluster).map_err(context_error)?;

    let user = find("user", context.text("user").unwrap_or(""))?;
    cluster.check_support().and(user.check_support()).map_err(context_error)?;

    let authorization = authorization(user).map_err(context_error)?;
    let plugin = credential_plugin(cluster, user).map_err(context_error)?;
    // Every node's certificate has this name, whatever address or tunnel leads to it.
    let server_name = cluster.text("tls-server-name").unwrap_or(SERVER_NAME).to_string();
    Ok(Context {
        name: name.into(),
        paths: paths.into(),
        key_files: files().flat_map(key_files).collect(),
        user: context.text("user").unwrap_or("").into(),
        user_path: user.path.into(),
        servers: servers(cluster).map_err(context_error)?,
        server_name: server_name
            .try_into()
            .map_err(|error| context_error(invalid("tls-server-name", error)))?,
        tls: Arc::new(tls(roots, user, authorization.is_some(), plugin.clone()).map_err(context_error)?),
        authorization,
        plugin,
        namespace: context.text("namespace").map(String::from),
        title,
    })
}

fn key_files(file: Entry<'_>) -> Vec<PathBuf> {
    let entries = file.fields["users"].as_array().into_iter().flatten();
    let users = entries.map(|entry| Entry { fields: &entry["user"], ..file });

    users.flat_map(|user| ["client-key", "tokenFile"].map(|field| user.file_path(field))).flatten().collect()
}

fn roots(cluster: Entry<'_>) -> Result<RootCertStore, String> {
    let pem = cluster.data_or_file("certificate-authority")?;
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_slice_iter(pem.as_deref().unwrap_or_default()).flatten();
    roots.add_parsable_certificates(certificates.filter(is_cluster_authority));

    if roots.is_empty() {
        return Err(format!(
            "not a skein cluster, judging by its certificate authority: select another context with --context, or {REMEDY}"
        ));
    }

    Ok(roots)
}

fn servers(cluster: Entry<'_>) -> Result<Vec<String>, String> {
    let mut extensions = cluster.fields["extensions"].as_array().into_iter().flatten();
    let other_nodes = match extensions.find(|extension| extension["name"] == KUBECONFIG_EXTENSION) {
        Some(nodes_extension) => KubeconfigNodes::deserialize(&nodes_extension["extension"])
            .map_err(|error| invalid(KUBECONFIG_EXTENSION, error))?,
        None => KubeconfigNodes::default(),
    };

    let address = |url: &str| {
        let uri =
            url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https") && uri.path() == "/");
        let address = uri.and_then(|uri| Some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(443))));
        address.ok_or_else(|| format!("invalid server {url:?}: use https://HOST:PORT"))
    };

    let urls = other_nodes.servers.iter().map(String::as_str);
    std::iter::once(cluster.text("server").unwrap_or("")).chain(urls).map(address).collect()
}

fn authorization(user: Entry<'_>) -> Result<Option<HeaderValue>, String> {
    let token = user.file("tokenFile")?.or_else(|| user.text("token").map(Into::into));
    let Some(token) = token else { return Ok(None) };
    plugin::bearer(&token).map(Some).map_err(|error| invalid("token", error))
}

fn credential_plugin(cluster: Entry<'_>, user: Entry<'_>) -> Result<Option<Arc<Plugin>>, String> {
    let exec = &user.fields["exec"];
    if exec.is_null() {
        return Ok(None);
    }

    let authority = cluster.data_or_file("certificate-authority")?.unwrap_or_default();
    let mut info = json!({
        "server": cluster.text("server"),
        "certificate-authority-data": base64::engine::general_purpose::STANDARD.encode(authority),
    });
    if let Some(name) = cluster.text("tls-server-name") {
        info["tls-server-name"] = name.into();
    }

    let mut extensions = cluster.fields["extensions"].as_array().into_iter().flatten();
    if let Some(extension) = extensions.find(|extension| extension["name"] == PLUGIN_EXTENSION) {
        info["config"] = extension["extension"].clone();
    }

    let plugin = Plugin::new(exec, user.path.parent().unwrap_or(user.path), info)?;
    Ok(Some(Arc::new(plugin)))
}

fn tls(
    roots: RootCertStore,
    user: Entry<'_>,
    has_token: bool,
    plugin: Option<Arc<Plugin>>,
) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(portable::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let builder = builder.with_root_certificates(roots);

    let certificate = user.data_or_file("client-certificate")?;
    if let Some(plugin) = plugin {
        if has_token || certificate.is_some() {
            return Err("its user has 'exec', and also a token or a client certificate: remove one".into());
        }

        let mut config = builder.with_client_cert_resolver(plugin);
        // A resumed session would keep the certificate that the plugin has replaced.
        config.resumption = rustls::client::Resumption::disabled();
        return Ok(config);
    }

    match (certificate, user.data_or_file("client-key")?) {
        (Some(certificate), Some(key)) => {
            let certificate = CertificateDer::from_pem_slice(&certificate);
            let certificate = certificate.map_err(|error| invalid("client-certificate", error))?;
            let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| invalid("client-key", error))?;
            builder
                .with_client_auth_cert(vec![certificate], key)
                .map_err(|error| invalid("client-key", error))
        }
        (None, None) if has_token => Ok(builder.with_no_client_auth()),
        _ => Err(format!(
            "its user needs a token, a client certificate with its key, or a credential plugin: {REMEDY}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loads a context whose cluster is in a second file, and whose CA is in a third.
    fn load_context(authority: &str, cluster: Value, user: Value) -> Result<Context, String> {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = json!({"name": "c", "cluster": cluster});
        cluster["cluster"]["certificate-authority"] = json!("ca.crt");

        let context = |namespace| json!([{"name": "x", "context": {"cluster": "c", "user": "u", "namespace": namespace}}]);
        let first = json!({"contexts": context("first"), "users": [{"name": "u", "user": user}]});
        let second = json!({"current-context": "x", "contexts": context("second"), "clusters": [cluster]});
        let ca = agent_cluster::identity::pki::Authority::create(authority).unwrap().certificate.clone();
        let files = [("a", first.to_string()), ("b", second.to_string()), ("ca.crt", ca)];
        for (name, text) in files.iter() {
            std::fs::write(directory.path().join(name), text).unwrap();
        }

        load(&["a", "b"].map(|name| directory.path().join(name)), None)
    }

    #[test]
    fn files_are_merged_and_the_other_nodes_follow_the_server() {
        let nodes =
            json!([{"name": KUBECONFIG_EXTENSION, "extension": {"servers": ["https://[2001:db8::1]:6443"]}}]);
        let cluster = json!({"server": "https://one.example", "extensions": nodes});
        let context = load_context("0123abcd", cluster, json!({"token": "secret\n"})).unwrap();
        assert_eq!(context.servers, ["one.example:443", "[2001:db8::1]:6443"]);
        assert!(!format!("{:?}", context.authorization).contains("secret"));
        assert_eq!(context.authorization.unwrap(), "Bearer secret");
        assert_eq!(context.namespace.as_deref(), Some("first"));
    }

    #[test]
    fn foreign_incomplete_and_unsupported_contexts_are_rejected() {
        let server = json!({"server": "https://one.example"});
        let token = json!({"token": "t"});
        let exec = |version: &str| json!({"apiVersion": format!("client.authentication.k8s.io/{version}"), "command": "x"});
        for (authority, cluster, user, expected) in [
            ("other", &server, &json!({"exec": {}}), "not a skein cluster"),
            ("0123abcd", &server, &json!({"token": "t", "as": "ann"}), "does not support 'as'"),
            ("0123abcd", &server, &json!({}), "needs a token"),
            ("0123abcd", &server, &json!({"exec": exec("v1")}), "set interactiveMode"),
            ("0123abcd", &server, &json!({"exec": exec("v1alpha1")}), "set apiVersion"),
            ("0123abcd", &server, &json!({"exec": exec("v1beta1"), "token": "t"}), "remove one"),
            ("0123abcd", &server, &json!({"tokenFile": "missing"}), "cannot read its tokenFile"),
            (
                "0123abcd",
                &server,
                &json!({"client-certificate-data": "?"}),
                "invalid client-certificate-data",
            ),
            ("0123abcd", &json!({"server": "http://one.example"}), &token, "use https://HOST:PORT"),
            ("0123abcd", &json!({"server": "https://one.example/path"}), &token, "use https://HOST:PORT"),
        ] {
            let error = load_context(authority, cluster.clone(), user.clone()).unwrap_err();
            assert!(error.starts_with("context \"x\" of ") && error.contains(expected), "{error}");
        }
    }
}
