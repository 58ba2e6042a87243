//! `skein login` and `logout`: store credentials in Docker's configuration file, so that they are shared with Docker,
//! Podman and skopeo.
//!
//! A pull or push sends only the credentials for the image's registry and its mirrors.

use std::fs;
use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use api::reference::Reference;
use api::skein_v1::Endpoint;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use hyper::Method;
use serde_json::{Map, Value, json};

use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::{output, terminal};

/// Docker's key for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

#[derive(Debug, Args)]
pub struct Login {
    /// Registry host, as it appears in image names [default: Docker Hub].
    server: Option<String>,
    /// Username; prompted for if omitted.
    #[arg(short, long)]
    username: Option<String>,
    /// Password; visible to other users of this machine, so prefer --password-stdin.
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Read the password from standard input.
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

#[derive(Debug, Args)]
pub struct Logout {
    /// Registry host, as it appears in image names [default: Docker Hub].
    server: Option<String>,
}

impl Login {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let registry = registry(self.server.as_deref())?;
        let mut config = Config::read(docker_file()?)?;
        let stored_credentials = config.stored_credentials(&registry)?;

        let is_interactive = self.username.is_none() && self.password.is_none();
        if let Some(login) = stored_credentials.as_ref().filter(|_| is_interactive) {
            println!("Authenticating with existing credentials...");
            if verify(client, &registry, login).await.is_ok() {
                println!("Login Succeeded");
                return Ok(());
            }
        }

        let login = self.prompt(stored_credentials)?;
        verify(client, &registry, &login).await?;
        config.store(&registry, &login)?;
        println!("Login Succeeded");

        Ok(())
    }

    fn prompt(self, stored_credentials: Option<Credentials>) -> Result<Credentials, CommandError> {
        let has_terminal = io::stdin().is_terminal();
        if !has_terminal && (self.username.is_none() || (self.password.is_none() && !self.password_stdin)) {
            let message = "standard input is not a terminal: use --username and --password-stdin";
            return Err(CommandError::Failed(message.into()));
        }

        let user = match (self.username, stored_credentials) {
            (Some(user), _) => user,
            (None, stored_credentials) => {
                let previous_user = stored_credentials.map(|login| login.user).unwrap_or_default();
                let default_hint =
                    if previous_user.is_empty() { String::new() } else { format!(" ({previous_user})") };
                output::print(&format!("Username{default_hint}: "));
                let mut line = String::new();
                io::stdin().read_line(&mut line)?;
                if line.trim().is_empty() { previous_user } else { line.trim().into() }
            }
        };

        let password = if let Some(password) = self.password {
            output::warn(
                "a password on the command line is visible to other users of this machine: use --password-stdin",
            );
            password
        } else if self.password_stdin {
            let mut text = String::new();
            io::stdin().take(64 << 10).read_to_string(&mut text)?;
            text.trim_end_matches(['\r', '\n']).into()
        } else {
            output::print("Password: ");
            terminal::read_hidden()?
        };

        if user.is_empty() || password.is_empty() {
            return Err(CommandError::Failed("a username and a password are required".into()));
        }

        Ok(Credentials { user, password })
    }
}

impl Logout {
    pub fn run(self) -> Result<(), CommandError> {
        let registry = registry(self.server.as_deref())?;
        let mut config = Config::read(docker_file()?)?;
        if config.remove(&registry)? {
            println!("Removing login credentials for {registry}");
        } else {
            println!("Not logged in to {registry}");
        }

        for path in podman_files() {
            if Config::read(path.clone()).is_ok_and(|config| !config.entries(&registry).is_empty()) {
                output::warn(&format!(
                    "podman has its own credentials in {}: remove them with 'podman logout {registry}'",
                    path.display()
                ));
            }
        }

        Ok(())
    }
}

async fn verify(client: &Client, registry: &str, login: &Credentials) -> Result<(), CommandError> {
    let body = json!({"auths": {registry: {"username": login.user, "password": login.password}}});
    let path = Endpoint::Login.with_query(&format!("name={}", escape(registry)));
    client.request_json(Method::POST, &path, "application/json", body.to_string().into_bytes()).await?;
    Ok(())
}

/// The credentials for an image's registry and its mirrors, in Docker's configuration format; empty if there
/// are none.
pub fn credentials_for<'a>(registries: impl Iterator<Item = &'a str>) -> Result<Vec<u8>, CommandError> {
    let mut configs = Vec::new();
    for path in docker_file().into_iter().chain(podman_files()) {
        match Config::read(path) {
            Ok(config) => configs.push(config),
            Err(error) => output::warn(&format!("{error}: these credentials are ignored")),
        }
    }

    let mut auths = Map::new();
    for registry in registries {
        // The first file with credentials for a registry takes precedence.
        let registry_auths = configs
            .iter()
            .map(|config| config.credentials_for(registry))
            .find(|registry_auths| !registry_auths.is_empty());
        auths.extend(registry_auths.unwrap_or_default());
    }

    Ok(if auths.is_empty() { Vec::new() } else { json!({"auths": auths}).to_string().into_bytes() })
}

/// The registry's name as it appears in image references.
fn registry(server: Option<&str>) -> Result<String, CommandError> {
    let Some(server) = server else { return Ok("docker.io".into()) };
    let name = host(server);
    let invalid_registry =
        |reason: String| CommandError::Failed(format!("invalid registry {server:?}: {reason}"));
    let image =
        Reference::parse(&format!("{name}/any")).map_err(|reason| invalid_registry(reason.to_string()))?;
    if image.registry() == name {
        Ok(name.into())
    } else {
        Err(invalid_registry(
            "the name must contain a '.' or a port, as in registry.example.org or host:5000".into(),
        ))
    }
}

/// The registry that an entry of the file is for.
fn host(server: &str) -> &str {
    let server = server.trim_start_matches("https://").trim_start_matches("http://");
    match server.split('/').next().unwrap_or(server) {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    }
}

/// The key under which Docker stores a registry's credentials.
fn key(registry: &str) -> &str {
    if registry == "docker.io" { DOCKER_HUB_KEY } else { registry }
}

fn home() -> Option<PathBuf> {
    std::env::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from)
}

pub fn docker_file() -> Result<PathBuf, CommandError> {
    let configured_directory =
        std::env::var_os("DOCKER_CONFIG").filter(|directory| !directory.is_empty()).map(PathBuf::from);
    let directory = configured_directory.or_else(|| Some(home()?.join(".docker")));
    let directory = directory.ok_or_else(|| {
        CommandError::Failed(
            "HOME is not set: set DOCKER_CONFIG to the directory of Docker's configuration".into(),
        )
    })?;

    Ok(directory.join("config.json"))
}

/// The files that Podman, Buildah and skopeo read before Docker's.
fn podman_files() -> Vec<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let runtime_file = variable("XDG_RUNTIME_DIR").map(|directory| directory.join("containers/auth.json"));
    let runtime_file =
        runtime_file.unwrap_or_else(|| format!("/run/containers/{}/auth.json", nix::unistd::getuid()).into());
    let persistent_file = home().map(|home| home.join(".config/containers/auth.json"));
    variable("REGISTRY_AUTH_FILE").into_iter().chain([runtime_file]).chain(persistent_file).collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Credentials {
    user: String,
    password: String,
}

/// A configuration file in Docker's format, including any unrelated content.
#[derive(Debug)]
pub struct Config {
    path: PathBuf,
    pub document: Map<String, Value>,
}

impl Config {
    pub fn read(path: PathBuf) -> Result<Config, CommandError> {
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(cause) => return Err(CommandError::File { path, cause }),
        };

        if text.trim_ascii().is_empty() {
            return Ok(Config { path, document: Map::new() });
        }

        match serde_json::from_slice(&text) {
            Ok(document) => Ok(Config { path, document }),
            Err(error) => Err(CommandError::Failed(format!("{} is not valid JSON: {error}", path.display()))),
        }
    }

    /// The credentials for a registry, from the credential helper and from the file.
    fn credentials_for(&self, registry: &str) -> Map<String, Value> {
        let mut auths = Map::new();
        if let Some(Credentials { user, password }) = self.helper_credentials(registry) {
            // Helpers use this user name to mark a token instead of a password.
            let entry = if user == "<token>" {
                json!({"identitytoken": password})
            } else {
                json!({"username": user, "password": password})
            };
            auths.insert(registry.into(), entry);
        }

        for (server, entry) in self.entries(registry) {
            auths.entry(server).or_insert(entry);
        }

        auths
    }

    /// The unmodified entries for a registry or for a path within it.
    fn entries(&self, registry: &str) -> Vec<(String, Value)> {
        let auths = self.document.get("auths").and_then(Value::as_object).into_iter().flatten();
        let has_credentials = |entry: &Value| {
            ["auth", "username", "identitytoken"]
                .iter()
                .any(|field| entry[*field].as_str().is_some_and(|text| !text.is_empty()))
        };

        let matching_entries =
            auths.filter(|(server, entry)| host(server) == registry && has_credentials(entry));
        matching_entries.map(|(server, entry)| (server.clone(), entry.clone())).collect()
    }

    /// The credential helper for a registry.
    fn helper(&self, registry: &str) -> Option<&str> {
        let registry_helper = self
            .document
            .get("credHelpers")
            .and_then(|helpers| helpers.get(key(registry)).or_else(|| helpers.get(registry)));
        registry_helper.or_else(|| self.document.get("credsStore"))?.as_str().filter(|name| !name.is_empty())
    }

    fn helper_credentials(&self, registry: &str) -> Option<Credentials> {
        let response = run_helper(self.helper(registry)?, "get", key(registry).as_bytes());
        let response: Value = match response {
            Ok(response) => serde_json::from_slice(&response).ok()?,
            // A helper without credentials reports that and fails.
            Err(error) if error.kind() == ErrorKind::Other => return None,
            Err(error) => {
                output::warn(&format!("{}: {error}", self.path.display()));
                return None;
            }
        };

        let text = |field: &str| response[field].as_str().filter(|text| !text.is_empty()).map(String::from);
        Some(Credentials { user: text("Username")?, password: text("Secret")? })
    }

    fn stored_credentials(&self, registry: &str) -> Result<Option<Credentials>, CommandError> {
        if let Some(login) = self.helper_credentials(registry) {
            return Ok(Some(login));
        }

        let auth = self.document.get("auths").and_then(|auths| auths.get(key(registry))?["auth"].as_str());
        let pair = auth.and_then(|auth| String::from_utf8(STANDARD.decode(auth).ok()?).ok());
        Ok(pair
            .as_deref()
            .and_then(|pair| pair.split_once(':'))
            .map(|(user, password)| Credentials { user: user.into(), password: password.into() }))
    }

    fn store(&mut self, registry: &str, login: &Credentials) -> Result<(), CommandError> {
        let Credentials { user, password } = login;
        let entry = match self.helper(registry) {
            Some(helper) => {
                let store_request = json!({"ServerURL": key(registry), "Username": user, "Secret": password});
                let store_request = run_helper(helper, "store", store_request.to_string().as_bytes());
                store_request.map_err(|cause| CommandError::File { path: self.path.clone(), cause })?;
                json!({})
            }
            None => {
                output::warn(&format!("the password is stored unencrypted in {}", self.path.display()));
                json!({"auth": STANDARD.encode(format!("{user}:{password}"))})
            }
        };

        let auths = self.document.entry("auths").or_insert_with(|| json!({}));
        let invalid = || CommandError::Failed(format!("{}: auths is not a JSON object", self.path.display()));
        auths.as_object_mut().ok_or_else(invalid)?.insert(key(registry).into(), entry);

        self.write()
    }

    /// Removes a registry's credentials. Returns whether there were any.
    fn remove(&mut self, registry: &str) -> Result<bool, CommandError> {
        let is_in_helper = self.helper_credentials(registry).is_some();
        if let Some(helper) = self.helper(registry).filter(|_| is_in_helper) {
            run_helper(helper, "erase", key(registry).as_bytes())?;
        }

        let auths = self.document.get_mut("auths").and_then(Value::as_object_mut);
        let was_removed = auths.is_some_and(|auths| {
            let initial_count = auths.len();
            // Remove only registry-wide entries: `host/team` may belong to another user.
            auths.retain(|server, _| {
                server != key(registry)
                    && server.trim_start_matches("https://").trim_end_matches('/') != registry
            });

            auths.len() < initial_count
        });

        if was_removed {
            self.write()?;
        }

        Ok(is_in_helper || was_removed)
    }

    /// Replaces the file atomically and preserves its owner.
    pub fn write(&self) -> Result<(), CommandError> {
        let file_error = |cause| CommandError::File { path: self.path.clone(), cause };
        // Preserve a symlink by writing to its target.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let directory = path.parent().unwrap_or(Path::new("/"));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(file_error)?;

        let temporary_path = path.with_extension(format!("json.{}", std::process::id()));
        let result = self.write_to(&temporary_path, fs::metadata(&path).ok());

        let result = result.and_then(|()| fs::rename(&temporary_path, &path));
        if result.is_err() {
            let _ = fs::remove_file(&temporary_path);
        }

        result.map_err(file_error)
    }

    fn write_to(&self, path: &Path, old_metadata: Option<fs::Metadata>) -> io::Result<()> {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        if let Some(old_metadata) = old_metadata {
            std::os::unix::fs::fchown(&file, Some(old_metadata.uid()), Some(old_metadata.gid()))?;
        }

        file.write_all(format!("{}\n", serde_json::to_string_pretty(&self.document)?).as_bytes())?;
        file.sync_all()
    }
}

/// Runs a credential helper as Docker does; one that fails gives an error of the kind `Other`.
fn run_helper(name: &str, verb: &str, input: &[u8]) -> io::Result<Vec<u8>> {
    let program = format!("docker-credential-{name}");
    let with_helper_name =
        |error: io::Error| io::Error::new(error.kind(), format!("credential helper {program}: {error}"));
    let mut command = Command::new(&program);
    command.arg(verb).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());

    let mut helper = command.spawn().map_err(with_helper_name)?;
    if let Some(mut stdin) = helper.stdin.take() {
        // A helper that does not read its input reports its own error.
        let _ = stdin.write_all(input);
    }

    let output = helper.wait_with_output().map_err(with_helper_name)?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        let message = String::from_utf8_lossy(&output.stdout)
            .trim()
            .chars()
            .filter(|c| !c.is_control())
            .take(200)
            .collect::<String>();

        Err(io::Error::other(format!("{program} {verb}: {message}")))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn login(user: &str) -> Credentials {
        Credentials { user: user.into(), password: "a:b".into() }
    }

    #[test]
    fn login_uses_dockers_format_and_keeps_other_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config.json");
        let open = || Config::read(path.clone()).unwrap();
        open().store("docker.io", &login("hub")).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let mut other = open();
        other.document.insert("psFormat".into(), json!("table"));
        other.store("r.io:5000", &login("me")).unwrap();

        let document = open().document;
        assert_eq!(document["psFormat"], "table");
        assert_eq!(document["auths"][DOCKER_HUB_KEY]["auth"], STANDARD.encode("hub:a:b"));
        assert_eq!(open().stored_credentials("r.io:5000").unwrap(), Some(login("me")));
        assert_eq!(open().entries("docker.io").len(), 1);

        assert!(open().entries("r.io").is_empty());
        assert!(open().remove("docker.io").unwrap());
        assert!(!open().remove("docker.io").unwrap());
        assert_eq!(open().stored_credentials("r.io:5000").unwrap(), Some(login("me")));

        fs::write(&path, "{").unwrap();
        assert!(Config::read(path.clone()).unwrap_err().to_string().contains("is not valid JSON"));
    }

    #[test]
    fn registry_names_are_normalized_as_in_image_references() {
        for (typed, expected) in [
            (None, "docker.io"),
            (Some("https://index.docker.io/v1/"), "docker.io"),
            (Some("https://r.io/v2/"), "r.io"),
            (Some("localhost:5000"), "localhost:5000"),
        ] {
            assert_eq!(registry(typed).unwrap(), expected);
        }

        for invalid in ["plain", "", "a b.io", "r.io:x"] {
            let message = registry(Some(invalid)).unwrap_err().to_string();
            assert!(message.contains("invalid registry"), "{message}");
        }
    }
}
