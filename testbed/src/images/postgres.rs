//! Builds an image of Debian's unmodified PostgreSQL, named `postgres:15`, for tests that need a real database.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::archive::{self, Image};
use super::layer::{self, Layer};
use super::{ImageError, SUITE, file_error, lock_directory, mirror, root};

/// The image's archive in the cache, which is built first if it is missing.
pub fn postgres(cache: &Path) -> Result<PathBuf, ImageError> {
    build(cache, "postgres", "docker.io/library/postgres:15", "postgresql-15")
}

/// The same with the Python libraries that Patroni needs, named `postgres-python:15`.
pub fn postgres_with_python(cache: &Path) -> Result<PathBuf, ImageError> {
    let packages =
        "postgresql-15,python3-psycopg2,python3-urllib3,python3-yaml,python3-psutil,python3-dateutil";
    build(cache, "postgres-python", "docker.io/library/postgres-python:15", packages)
}

fn build(cache: &Path, folder: &str, name: &'static str, packages: &str) -> Result<PathBuf, ImageError> {
    let directory = cache.join("images").join(format!("{folder}-{SUITE}"));
    let file = directory.join("postgres.tar");
    let layer_file = directory.join("root.layer");
    let _lock = lock_directory(&directory)?;

    if file.exists() {
        return Ok(file);
    }

    let mirror = mirror::of_this_machine(SUITE)?;
    let base = root::with_debian(&directory.join("root"), SUITE, packages, &mirror, |root| {
        let entries = layer::entries(root).map_err(|error| file_error(root, error))?;
        Layer::write(&layer_file, &entries).map_err(|error| file_error(&layer_file, error))
    })?;

    let config = json!({"Env": ["PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/sbin:/bin"], "StopSignal": "SIGINT"});
    let image = Image { name, files: Vec::new(), config };
    archive::write(&file, &image, &[&base]).map_err(|error| file_error(&file, error))?;
    fs::remove_file(&layer_file).map_err(|error| file_error(&layer_file, error))?;

    Ok(file)
}
