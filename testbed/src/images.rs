//! Builds the demo's images, Debian's unmodified nginx and redis, as OCI archives in the project's cache.
//! They are rebuilt when the recipe below changes. The only network access is to the machine's configured
//! Debian mirror. Without one, the images are made of BusyBox.

mod archive;
mod busybox;
mod flavor;
mod layer;
mod mirror;
mod postgres;
mod root;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::clock;
use archive::Image;
use layer::{Entry, Layer};

pub use busybox::static_busybox;
pub use flavor::Flavor;
pub use mirror::MirrorError;
pub use postgres::{postgres, postgres_with_python};

const SUITE: &str = "bookworm";
const PACKAGES: &str = "nginx-light,redis-server";
/// Increment this when the build procedure changes.
const RECIPE_VERSION: u32 = 1;

/// Responds with the pod's name, which is its host name.
const NGINX_CONF: &str = "\
worker_processes 1;
daemon off;
error_log stderr warn;
events { worker_connections 512; }
http {
    access_log off;
    default_type text/plain;
    server {
        listen 80 default_server reuseport;
        location / { return 200 \"$hostname\\n\"; }
    }
}
";

/// An error in building the images.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(transparent)]
    Mirror(#[from] MirrorError),
    #[error("debootstrap cannot be started: {0}; {advice}", advice = portable::packages::Package::Named("debootstrap").advice())]
    NoDebootstrap(io::Error),
    #[error("debootstrap from {mirror} failed; its last output:\n{tail}")]
    Debootstrap { mirror: String, tail: String },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("{name} is not among the demo's images")]
    Unknown { name: String },
}

/// The paths of the image archives.
#[derive(Debug, Clone)]
pub struct Images {
    pub flavor: Flavor,
    pub directory: PathBuf,
    pub web: PathBuf,
    pub store: PathBuf,
    /// How long the build took; `None` if the images were cached.
    pub build_time: Option<Duration>,
}

/// `SKEIN_CACHE`, or `.cache` of the checkout that this binary was built in, or /var/lib/skein-testbed.
pub fn cache() -> PathBuf {
    let checkout_cache = |path: PathBuf| {
        path.ancestors()
            .find(|root| root.join("testbed/Cargo.toml").is_file())
            .map(|root| root.join(".cache"))
    };

    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    variable("SKEIN_CACHE")
        .or_else(|| checkout_cache(std::env::current_exe().ok()?))
        .or_else(|| checkout_cache(variable("CARGO_MANIFEST_DIR")?))
        .unwrap_or_else(|| PathBuf::from("/var/lib/skein-testbed"))
}

/// Returns the archives, building them if they are not cached. Several processes may call this concurrently.
pub fn ensure(cache: &Path) -> Result<Images, ImageError> {
    let directory = cache.join("images").join(recipe_hash());
    let _lock = lock_directory(&directory)?;
    let directory = directory.canonicalize().map_err(|error| file_error(&directory, error))?;
    let [web, redis] = ["web.tar", "redis.tar"].map(|name| directory.join(name));
    let started_at = clock::now();

    let needs_build = !web.exists() || !redis.exists();
    if needs_build {
        build(&directory, &web, &redis)?;
    }

    Ok(Images {
        flavor: Flavor::Debian,
        directory,
        web,
        store: redis,
        build_time: needs_build.then(|| started_at.elapsed()),
    })
}

/// Like [`ensure`], but if Debian's images cannot be built, returns BusyBox's together with the reason.
pub fn ensure_or_busybox(cache: &Path) -> Result<(Images, Option<ImageError>), ImageError> {
    match ensure(cache) {
        Ok(images) => Ok((images, None)),
        Err(
            reason @ (ImageError::Mirror(_) | ImageError::NoDebootstrap(_) | ImageError::Debootstrap { .. }),
        ) => Ok((busybox::build(cache)?, Some(reason))),
        Err(error) => Err(error),
    }
}

/// Creates the directory of an image, and waits until no other process builds there.
fn lock_directory(directory: &Path) -> Result<Flock<File>, ImageError> {
    fs::create_dir_all(directory).map_err(|error| file_error(directory, error))?;
    let path = directory.join("lock");
    let file = File::create(&path).map_err(|error| file_error(&path, error))?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| file_error(&path, error.into()))
}

fn recipe_hash() -> String {
    let recipe = format!("{RECIPE_VERSION} {SUITE} {PACKAGES} {NGINX_CONF}");
    hex::encode(Sha256::digest(recipe)).chars().take(12).collect()
}

fn build(directory: &Path, web: &Path, redis: &Path) -> Result<(), ImageError> {
    let mirror = mirror::of_this_machine(SUITE)?;
    let base_file = directory.join("base.layer");

    let base = root::with_debian(&directory.join("root"), SUITE, PACKAGES, &mirror, |root| {
        let entries = layer::entries(root).map_err(|error| file_error(root, error))?;
        Layer::write(&base_file, &entries).map_err(|error| file_error(&base_file, error))
    })?;

    for (archive, image) in [(web, web_image()), (redis, redis_image())] {
        let file = archive.with_extension("layer");
        let top_layer = Layer::write(&file, &image.files).map_err(|error| file_error(&file, error))?;
        archive::write(archive, &image, &[&base, &top_layer]).map_err(|error| file_error(archive, error))?;
        fs::remove_file(&file).map_err(|error| file_error(&file, error))?;
    }

    fs::remove_file(&base_file).map_err(|error| file_error(&base_file, error))
}

fn web_image() -> Image {
    Image {
        name: Flavor::Debian.web_image(),
        files: vec![Entry::file("etc/nginx/nginx.conf", NGINX_CONF)],
        config: config(&["nginx"], "80/tcp", "SIGQUIT"),
    }
}

fn redis_image() -> Image {
    let command = [
        "redis-server",
        "--bind",
        "0.0.0.0",
        "--protected-mode",
        "no",
        "--dir",
        "/data",
        "--appendonly",
        "yes",
    ];

    Image {
        name: Flavor::Debian.store_image(),
        files: vec![Entry::directory("data")],
        config: config(&command, "6379/tcp", "SIGTERM"),
    }
}

fn config(command: &[&str], port: &str, stop_signal: &str) -> Value {
    json!({
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
        "Cmd": command,
        "WorkingDir": "/",
        "ExposedPorts": { port: {} },
        "StopSignal": stop_signal,
    })
}

fn file_error(path: &Path, source: io::Error) -> ImageError {
    ImageError::File { path: path.to_owned(), source }
}
