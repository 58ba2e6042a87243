//! Reads containerd's `hosts.toml` format into the ordered list of mirrors and servers for a registry.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use hyper::header::HeaderName;
use serde::Deserialize;
use toml::{Table, Value};

/// A registry server or mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryHost {
    /// The base URL, including `/v2`.
    pub base: String,
    /// A mirror has its own credentials, and requests to it name the upstream registry.
    pub is_mirror: bool,
    /// Whether it may resolve tags to digests.
    pub can_resolve: bool,
    pub can_pull: bool,
    pub can_push: bool,
    pub tls: TlsOptions,
    /// Added to every request.
    pub headers: Vec<(HeaderName, String)>,
}

/// How to authenticate a server, and to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// Certificates to trust in addition to the system's.
    pub authorities: Vec<PathBuf>,
    pub skip_verify: bool,
    /// The files of the client certificate and its key.
    pub client: Option<(PathBuf, PathBuf)>,
}

impl RegistryHost {
    /// Host and port.
    pub fn authority(&self) -> &str {
        // In `https://HOST/v2`, it follows the second slash.
        self.base.split('/').nth(2).unwrap_or_default()
    }
}

/// A configuration file is unreadable or invalid.
#[derive(Debug, thiserror::Error)]
pub enum HostsConfigError {
    #[error("{path}: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path}: {reason}")]
    Malformed { path: PathBuf, reason: String },
}

#[derive(Default, Deserialize)]
struct HostsFile {
    server: Option<String>,
    #[serde(default)]
    host: Table,
    #[serde(flatten)]
    server_options: HostOptions,
}

#[derive(Default, Deserialize)]
struct HostOptions {
    capabilities: Option<Vec<String>>,
    ca: Option<Value>,
    client: Option<Value>,
    #[serde(default)]
    header: Table,
    #[serde(default)]
    skip_verify: bool,
    #[serde(default)]
    override_path: bool,
    #[serde(flatten)]
    unknown: Table,
}

/// Mirrors first, then the registry itself.
pub fn load_hosts(directory: &Path, registry: &str) -> Result<Vec<RegistryHost>, HostsConfigError> {
    let registry_directory = directory.join(registry);
    let default_directory = directory.join("_default");
    let hosts = match read_hosts_file(&registry_directory, registry)? {
        Some(hosts) => return Ok(hosts),
        None => read_hosts_file(&default_directory, registry)?,
    };

    // Without a hosts.toml of the registry's own, certificate files apply to the last server: the registry
    // itself.
    let files = match certificate_files(&registry_directory) {
        None if hosts.is_none() => certificate_files(&default_directory),
        files => files,
    };
    let mut hosts = match hosts {
        Some(hosts) => hosts,
        None => parse_hosts_file("", directory, registry)
            .map_err(|reason| HostsConfigError::Malformed { path: directory.into(), reason })?,
    };

    if let Some((files, server)) = files.zip(hosts.last_mut()) {
        server.tls.authorities.extend(files.authorities);
        server.tls.client = files.client.or(server.tls.client.take());
    }

    Ok(hosts)
}

/// The servers in a directory's hosts.toml, if it has one.
fn read_hosts_file(directory: &Path, registry: &str) -> Result<Option<Vec<RegistryHost>>, HostsConfigError> {
    let path = directory.join("hosts.toml");
    match std::fs::read_to_string(&path) {
        Ok(text) => parse_hosts_file(&text, directory, registry)
            .map(Some)
            .map_err(|reason| HostsConfigError::Malformed { path, reason: reason.trim().replace('\n', " ") }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(HostsConfigError::Unreadable { path, source }),
    }
}

/// Docker's layout, for a directory without hosts.toml: `*.crt` are CAs, and `NAME.cert` with `NAME.key` is a client certificate.
fn certificate_files(directory: &Path) -> Option<TlsOptions> {
    let mut files: Vec<PathBuf> = directory.read_dir().ok()?.flatten().map(|entry| entry.path()).collect();
    files.sort();

    let with_extension = |extension: &'static str| {
        files.iter().filter(move |file| file.extension() == Some(extension.as_ref()))
    };
    let client = with_extension("cert").next().map(|certificate| {
        let key = Some(certificate.with_extension("key")).filter(|key| files.contains(key));
        (certificate.clone(), key.unwrap_or_else(|| certificate.clone()))
    });
    let tls =
        TlsOptions { authorities: with_extension("crt").cloned().collect(), skip_verify: false, client };

    (tls != TlsOptions::default()).then_some(tls)
}

/// The host and port of each of a registry's mirrors, which have their own credentials.
pub fn mirrors(directory: &Path, registry: &str) -> Result<Vec<String>, HostsConfigError> {
    let hosts = load_hosts(directory, registry)?;
    Ok(hosts.iter().filter(|host| host.is_mirror).map(|host| host.authority().into()).collect())
}

/// A server that a pull may contact.
pub struct LoginTarget {
    /// What a node's login must name to be sent there.
    pub server: String,
    pub base_url: String,
}

/// The servers of a registry. A `server` in `_default` stands in for every registry, so it counts as a mirror.
pub fn login_targets(directory: &Path, registry: &str) -> Result<Vec<LoginTarget>, HostsConfigError> {
    let has_own_file = directory.join(registry).join("hosts.toml").exists();
    let usual_base = format!("{}/v2", default_server(registry));

    let target = |host: &RegistryHost| {
        let is_registry = !host.is_mirror && (has_own_file || host.base == usual_base);
        let server = if is_registry { registry } else { host.authority() };
        LoginTarget { server: server.into(), base_url: host.base.clone() }
    };

    Ok(load_hosts(directory, registry)?.iter().map(target).collect())
}

fn parse_hosts_file(text: &str, directory: &Path, registry: &str) -> Result<Vec<RegistryHost>, String> {
    let file: HostsFile = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut hosts = Vec::new();
    for (url, options) in file.host {
        let options: HostOptions = options.try_into().map_err(|error| format!("host {url:?}: {error}"))?;
        hosts.push(registry_host(&url, options, directory, true)?);
    }

    let server = file.server.unwrap_or_else(|| default_server(registry));
    hosts.push(registry_host(&server, file.server_options, directory, false)?);
    Ok(hosts)
}

fn registry_host(
    url: &str,
    options: HostOptions,
    directory: &Path,
    is_mirror: bool,
) -> Result<RegistryHost, String> {
    let url = if url.contains("://") { url.to_string() } else { format!("https://{url}") };
    if !url.starts_with("https://") && !url.starts_with("http://") {
        return Err(format!("{url:?} must begin with https:// or http://"));
    }

    let url = url.trim_end_matches('/');
    let base = if options.override_path || url.ends_with("/v2") { url.into() } else { format!("{url}/v2") };
    let has_capability = |capability: &str| {
        options.capabilities.as_ref().is_none_or(|entries| entries.iter().any(|entry| entry == capability))
    };

    let authorities = match &options.ca {
        None => Vec::new(),
        Some(Value::String(entry)) => vec![directory.join(entry)],
        Some(Value::Array(entries)) => {
            entries.iter().filter_map(Value::as_str).map(|entry| directory.join(entry)).collect()
        }
        Some(_) => return Err("ca must be a file name or a list of file names".into()),
    };

    let mut headers = Vec::new();
    for (name, value) in &options.header {
        let invalid = || format!("header {name:?} must have a valid name, and a string or a list of strings");
        for value in one_or_many(value) {
            headers.push((name.parse().map_err(|_| invalid())?, value.as_str().ok_or_else(invalid)?.into()));
        }
    }

    for name in options.unknown.keys() {
        tracing::warn!(folder = %directory.display(), name, "hosts.toml has an unsupported setting, which has no effect");
    }

    let client = options.client.map(|client| client_files(&client, directory)).transpose()?.flatten();
    Ok(RegistryHost {
        base,
        is_mirror,
        can_resolve: has_capability("resolve"),
        can_pull: has_capability("pull"),
        can_push: has_capability("push"),
        tls: TlsOptions { authorities, skip_verify: options.skip_verify, client },
        headers,
    })
}

fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// `client` is a file with certificate and key, or a list of such files or of `[certificate, key]` pairs.
fn client_files(client: &Value, directory: &Path) -> Result<Option<(PathBuf, PathBuf)>, String> {
    let Some((first, other_clients)) = one_or_many(client).split_first() else { return Ok(None) };
    if !other_clients.is_empty() {
        tracing::warn!(folder = %directory.display(), "hosts.toml lists several client certificates: using the first");
    }

    match one_or_many(first).iter().map(Value::as_str).collect::<Vec<_>>()[..] {
        [Some(combined_file)] | [Some(combined_file), Some("")] => {
            Ok(Some((directory.join(combined_file), directory.join(combined_file))))
        }
        [Some(certificate), Some(key)] => Ok(Some((directory.join(certificate), directory.join(key)))),
        _ => Err("client must be a file name, or a list such as [[\"client.cert\", \"client.key\"]]".into()),
    }
}

/// A registry's default URL: plain HTTP for loopback addresses, and HTTPS otherwise.
fn default_server(registry: &str) -> String {
    let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
    let is_loopback = matches!(host, "localhost" | "[::1]")
        || host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback());

    if registry == "docker.io" {
        "https://registry-1.docker.io".into()
    } else if is_loopback {
        format!("http://{registry}")
    } else {
        format!("https://{registry}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bases(text: &str, registry: &str) -> Vec<String> {
        parse_hosts_file(text, "/c".as_ref(), registry).unwrap().into_iter().map(|host| host.base).collect()
    }

    #[test]
    fn login_of_a_registry_is_not_for_mirrors_or_the_default_server() {
        let directory = tempfile::tempdir().unwrap();
        let targets = || -> Vec<String> {
            let targets = login_targets(directory.path(), "docker.io").unwrap();
            targets.into_iter().map(|target| target.server).collect()
        };
        let configure = |name: &str| {
            let text = "server = 'https://s.test'\n[host.'http://m.test']";
            std::fs::create_dir(directory.path().join(name)).unwrap();
            std::fs::write(directory.path().join(name).join("hosts.toml"), text).unwrap();
        };
        assert_eq!(targets(), ["docker.io"]);

        configure("_default");
        assert_eq!(targets(), ["m.test", "s.test"]);

        configure("docker.io");
        assert_eq!(targets(), ["m.test", "docker.io"]);
    }

    #[test]
    fn registries_use_tls_except_on_loopback() {
        assert_eq!(bases("", "docker.io"), ["https://registry-1.docker.io/v2"]);
        assert_eq!(bases("", "r.io:5000"), ["https://r.io:5000/v2"]);
        assert_eq!(bases("", "localhost:5000"), ["http://localhost:5000/v2"]);
        assert_eq!(bases("", "127.0.0.1"), ["http://127.0.0.1/v2"]);
        assert_eq!(bases("", "127.io"), ["https://127.io/v2"]);
    }

    #[test]
    fn mirrors_come_first_in_file_order() {
        let text = r#"
            server = "http://10.0.0.1:5000"
            skip_verify = true
            [host."https://z.io"]
            capabilities = ["pull", "resolve"]
            ca = "z.crt"
            [host."http://a.io/proxy/v2/"]
            capabilities = ["pull"]
            ca = ["/a", "b"]
            [host."https://only-push.io"]
            capabilities = ["push"]
        "#;

        let hosts = parse_hosts_file(text, "/c".as_ref(), "r.io").unwrap();
        let can = |host: &RegistryHost| [host.can_resolve, host.can_pull, host.can_push];
        let entries: Vec<_> = hosts
            .iter()
            .map(|host| (host.base.as_str(), host.is_mirror, can(host), host.tls.skip_verify))
            .collect();
        assert_eq!(
            entries,
            [
                ("https://z.io/v2", true, [true, true, false], false),
                ("http://a.io/proxy/v2", true, [false, true, false], false),
                ("https://only-push.io/v2", true, [false, false, true], false),
                ("http://10.0.0.1:5000/v2", false, [true; 3], true),
            ]
        );

        assert_eq!(hosts[0].tls.authorities, [PathBuf::from("/c/z.crt")]);
        assert_eq!(hosts[1].tls.authorities, [PathBuf::from("/a"), PathBuf::from("/c/b")]);
    }

    #[test]
    fn invalid_hosts_files_are_explained() {
        for (text, words) in [
            ("server = 1", "string"),
            ("server = 'ftp://x'", "http://"),
            ("ca = 1", "ca must"),
            ("x", "="),
            ("client = 1", "client must"),
            ("header = {a = 1}", "header \"a\""),
        ] {
            let message = parse_hosts_file(text, "/c".as_ref(), "r.io").unwrap_err();
            assert!(message.contains(words), "{text}: {message}");
        }
    }
}
