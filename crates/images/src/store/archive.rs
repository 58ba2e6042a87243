//! Loads an OCI layout or any generation of `docker save` archive, in one pass from any reader.
//!
//! An image is loaded only if all its blobs are present with the right digest and size. Nothing becomes
//! visible until the whole archive is verified, and blobs are published before the manifests that reference
//! them. Paths in the archive are never used as local paths.

mod docker;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::path::Path;

use portable::archive::LimitedReader;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use super::blob::Staged;
use super::{ImageConfig, ImageStore};
use crate::Digest;
use crate::files;
use crate::layer::{MAX_HEADER_BYTES, decompress};
use crate::manifest::{Descriptor, Index, MAX_DOCUMENT_BYTES, Manifest, ManifestError};

const MAX_ENTRIES: usize = 20_000;
/// Far longer than any path that tools write in an image archive.
const MAX_PATH_BYTES: usize = 500;
const MAX_INDEX_DEPTH: usize = 4;
const MAX_LINKS: usize = 8;
pub(super) const NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// containerd and newer Docker put the full name here.
pub(super) const FULL_NAME_ANNOTATION: &str = "io.containerd.image.name";

/// Shortens an error to one line, because the `tar` crate's errors quote the unreadable bytes.
fn brief_message(error: &io::Error) -> String {
    let text: String = error.to_string().chars().take_while(|c| matches!(c, ' '..='~')).collect();
    match text.char_indices().nth(120) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text.trim_end_matches([' ', ':']).into(),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("the archive is corrupted or truncated: {}; recreate it, for example with skopeo", brief_message(.0))]
    Corrupted(#[source] io::Error),
    #[error("the archive is compressed with {0}: decompress it with '{0} -dc FILE | skein load'")]
    UnsupportedCompression(&'static str),
    #[error("the archive has more than {MAX_ENTRIES} entries")]
    TooManyEntries,
    #[error("the archive was rejected: entry {0:?} points outside the archive")]
    Escapes(String),
    #[error(
        "not an image archive: it has neither index.json nor manifest.json; create one with 'docker save' or 'skopeo copy … \
         oci-archive:FILE:NAME'"
    )]
    NotAnArchive,
    #[error("the archive's {file} is not valid: {source}")]
    BadIndex { file: &'static str, source: serde_json::Error },
    #[error("the archive is incomplete: the file {0:?} is missing; recreate the archive")]
    MissingFile(String),
    #[error("the archive's blob {digest} has the digest {got}; recreate the archive")]
    WrongDigest { digest: Digest, got: Digest },
    #[error("the archive's blob {digest} has {got} bytes, but the manifest declares {expected}")]
    WrongSize { digest: Digest, expected: u64, got: u64 },
    #[error("the archive is incomplete: the blob {0} is missing; recreate the archive")]
    MissingBlob(Digest),
    #[error("the archive has no image for the platform of any node (linux/{0})")]
    WrongPlatform(String),
    #[error("the archive's indexes are nested too deeply")]
    TooDeep,
    #[error("{0}")]
    BadName(String),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("cannot write to the image store: {0}; is the disk full?")]
    Store(#[source] io::Error),
}

/// An image whose blobs are all in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The name from the archive or the caller, if either gives one.
    pub name: Option<String>,
    pub manifest: Digest,
    /// The index that lists it in the archive, if any. Registries report the index's digest.
    pub index: Option<Digest>,
    /// Manifest, configuration and layers with their sizes.
    pub blobs: Vec<(Digest, u64)>,
    /// The architecture that it was selected for, if it comes from an index.
    pub architecture: Option<String>,
    /// The images of the same index for other architectures.
    pub others: Vec<Loaded>,
}

impl Loaded {
    /// An image without a name or an index. The first blob is `manifest`.
    pub fn new(manifest: Digest, blobs: Vec<(Digest, u64)>) -> Loaded {
        Loaded { name: None, manifest, index: None, blobs, architecture: None, others: Vec::new() }
    }

    /// This image and those for other architectures.
    pub fn all(&self) -> impl Iterator<Item = &Loaded> {
        std::iter::once(self).chain(&self.others)
    }
}

impl ImageStore {
    /// Loads all images of an archive. `name` replaces the archive's own names when it has one image.
    pub fn load_archive(
        &self,
        reader: impl BufRead,
        name: Option<&str>,
    ) -> Result<Vec<Loaded>, ArchiveError> {
        self.load_if(reader, name, &[api::ARCHITECTURE.into()], |_| None)
    }

    /// Like `load_archive`, for these architectures. Fails if `refusal_reason` returns one for an image's name.
    pub fn load_if(
        &self,
        mut reader: impl BufRead,
        name: Option<&str>,
        architectures: &[String],
        refusal_reason: impl Fn(Option<&str>) -> Option<String>,
    ) -> Result<Vec<Loaded>, ArchiveError> {
        match reader.fill_buf().map_err(ArchiveError::Corrupted)? {
            [0xfd, b'7', b'z', b'X', b'Z', ..] => return Err(ArchiveError::UnsupportedCompression("xz")),
            [b'B', b'Z', b'h', ..] => return Err(ArchiveError::UnsupportedCompression("bzip2")),
            _ => {}
        }

        let mut loader = Loader { store: self, staged: BTreeMap::new(), files: BTreeMap::new() };
        loader.stage_entries(decompress(reader).map_err(ArchiveError::Corrupted)?)?;

        let mut images = loader.images(architectures)?;
        let is_single_image = images.iter().all(|image| image.blobs[0] == images[0].blobs[0]);
        if is_single_image && let Some(name) = name {
            images.truncate(1);
            images[0].name = Some(name.into());
        }

        if let Some(reason) = images.iter().find_map(|image| refusal_reason(image.name.as_deref())) {
            return Err(ArchiveError::BadName(reason));
        }

        loader.publish(&images)?;
        Ok(images)
    }
}

struct Loader<'a> {
    store: &'a ImageStore,
    staged: BTreeMap<Digest, (Staged, u64)>,
    /// The archive's entries, by path.
    files: BTreeMap<String, Entry>,
}

enum Entry {
    File(Digest),
    /// Old Docker versions write a layer that is shared with another image as a link.
    Link(String),
}

impl Loader<'_> {
    fn stage_entries(&mut self, reader: impl Read) -> Result<(), ArchiveError> {
        let header_budget = Cell::new(Some(MAX_HEADER_BYTES));
        let mut archive = tar::Archive::new(LimitedReader { inner: reader, remaining: &header_budget });
        let entries = archive.entries().map_err(ArchiveError::Corrupted)?;
        for (count, entry) in entries.enumerate() {
            if count >= MAX_ENTRIES {
                return Err(ArchiveError::TooManyEntries);
            }

            let mut entry = entry.map_err(ArchiveError::Corrupted)?;
            header_budget.set(None);

            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            if path.starts_with('/') || path.split('/').any(|part| part == "..") {
                return Err(ArchiveError::Escapes(path));
            }

            let path = path.trim_start_matches("./").to_string();
            let kind = entry.header().entry_type();
            if path.len() > MAX_PATH_BYTES {
                // Skipped: no image file has such a long path.
            } else if kind.is_file() {
                let size = entry.size();
                let digest = self.stage_file(&path, size, &mut entry)?;
                self.files.insert(path, Entry::File(digest));
            } else if kind.is_symlink() || kind.is_hard_link() {
                let target = entry.link_name_bytes().unwrap_or_default();
                let target = String::from_utf8_lossy(&target).into_owned();
                let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
                let from = if kind.is_symlink() { directory } else { "" };
                let target = resolve_link(from, &target);
                self.files.insert(path, Entry::Link(target));
            }

            // Drain the remaining data, so that it does not count against the next entry's header limit.
            io::copy(&mut entry, &mut io::sink()).map_err(ArchiveError::Corrupted)?;
            header_budget.set(Some(MAX_HEADER_BYTES));
        }

        Ok(())
    }

    /// Copies a file to the staging directory.
    fn stage_file(
        &mut self,
        path: &str,
        header_size: u64,
        entry: &mut impl Read,
    ) -> Result<Digest, ArchiveError> {
        let staged = Staged(self.store.staging_path());
        let (got, size) = copy_hashed(entry, &staged.0)?;
        if size < header_size {
            let truncated = io::Error::new(io::ErrorKind::UnexpectedEof, "unexpected end of file");
            return Err(ArchiveError::Corrupted(truncated));
        }

        let digest_in_name = path.strip_prefix("blobs/sha256/").and_then(|hex| Digest::from_hex(hex).ok());
        if let Some(digest) = digest_in_name.filter(|digest| *digest != got) {
            return Err(ArchiveError::WrongDigest { digest, got });
        }

        self.staged.insert(got, (staged, size));
        Ok(got)
    }

    /// The digest of the file at a path in the archive, following links.
    fn file_digest(&self, path: &str) -> Option<Digest> {
        let mut path = path.trim_start_matches("./");
        for _ in 0..MAX_LINKS {
            match self.files.get(path)? {
                Entry::File(digest) => return Some(*digest),
                Entry::Link(target) => path = target,
            }
        }

        None
    }

    /// Parses a JSON file of the archive, if it is present.
    fn parse_json<T: DeserializeOwned>(&self, file: &'static str) -> Result<Option<T>, ArchiveError> {
        let Some(digest) = self.file_digest(file) else { return Ok(None) };
        let parsed = serde_json::from_slice(&self.bytes(&digest)?);
        parsed.map(Some).map_err(|source| ArchiveError::BadIndex { file, source })
    }

    fn images(&mut self, architectures: &[String]) -> Result<Vec<Loaded>, ArchiveError> {
        let (index, tags) = match self.parse_json::<Index>("index.json")? {
            Some(index) => (index, docker::tags(self)?),
            None => (docker::index(self)?.ok_or(ArchiveError::NotAnArchive)?, BTreeMap::new()),
        };

        let mut images: Vec<Loaded> = Vec::new();
        for entry in &index.manifests {
            let Some(image) = self.variants(entry, architectures)? else { continue };
            let names = &entry.annotations;
            // The second blob is the configuration, by which `manifest.json` identifies an image.
            let names: Vec<Option<String>> =
                match (names.get(FULL_NAME_ANNOTATION), tags.get(&image.blobs[1].0)) {
                    (None, Some(tags)) => tags.iter().cloned().map(Some).collect(),
                    (full_name, _) => vec![full_name.or_else(|| names.get(NAME_ANNOTATION)).cloned()],
                };

            for name in names {
                if !images
                    .iter()
                    .any(|other_image| other_image.name == name && other_image.manifest == image.manifest)
                {
                    images.push(Loaded { name, ..image.clone() });
                }
            }
        }

        if images.is_empty() {
            return Err(ArchiveError::WrongPlatform(architectures.join(", linux/")));
        }

        Ok(images)
    }

    /// The image of an entry of `index.json`, for each architecture that it offers. `docker save` lists all platforms of an
    /// index but includes only those that were pulled.
    fn variants(&self, entry: &Descriptor, architectures: &[String]) -> Result<Option<Loaded>, ArchiveError> {
        let mut images = Vec::new();
        let mut missing_blob_error = None;
        for architecture in architectures {
            let Some(manifest) =
                self.select_manifest(std::slice::from_ref(entry), architecture, MAX_INDEX_DEPTH)?
            else {
                continue;
            };

            let image = match self.image_blobs(&manifest) {
                Err(ArchiveError::MissingBlob(digest)) => {
                    missing_blob_error = Some(ArchiveError::MissingBlob(digest));
                    continue;
                }
                blobs => Loaded::new(manifest.digest, blobs?),
            };

            if !entry.is_index() {
                return Ok(Some(image));
            }

            images.push(Loaded {
                index: Some(entry.digest),
                architecture: Some(architecture.clone()),
                ..image
            });
        }

        let mut images = images.into_iter();
        match images.next() {
            Some(first) => Ok(Some(Loaded { others: images.collect(), ..first })),
            None => missing_blob_error.map_or(Ok(None), Err),
        }
    }

    /// Follows nested indexes to the manifest for an architecture.
    fn select_manifest(
        &self,
        manifests: &[Descriptor],
        architecture: &str,
        depth: usize,
    ) -> Result<Option<Descriptor>, ArchiveError> {
        for candidate in crate::platform::candidates(manifests, architecture) {
            if !candidate.is_index() {
                return Ok(Some(candidate.clone()));
            }

            let depth = depth.checked_sub(1).ok_or(ArchiveError::TooDeep)?;
            let index: Index = serde_json::from_slice(&self.document(candidate)?)
                .map_err(|source| ManifestError::Malformed { digest: candidate.digest, source })?;
            if let Some(chosen) = self.select_manifest(&index.manifests, architecture, depth)? {
                return Ok(Some(chosen));
            }
        }

        Ok(None)
    }

    fn image_blobs(&self, descriptor: &Descriptor) -> Result<Vec<(Digest, u64)>, ArchiveError> {
        let digest = descriptor.digest;
        let manifest = Manifest::parse(&digest, &self.document(descriptor)?)?;

        let config = ImageConfig::parse(&manifest.config.digest, &self.document(&manifest.config)?)?;
        let layers = manifest.layers.len();
        let diff_ids = config.diff_ids.len();
        if layers != diff_ids {
            return Err(ManifestError::LayerCount { digest, layers, diff_ids }.into());
        }

        let mut blobs = vec![(digest, descriptor.size)];
        for blob in manifest.blobs() {
            self.check_size(blob)?;
            blobs.push((blob.digest, blob.size));
        }

        Ok(blobs)
    }

    fn check_size(&self, blob: &Descriptor) -> Result<(), ArchiveError> {
        let digest = blob.digest;
        let staged = self.staged.get(&digest).map(|(_, size)| *size);
        let stored_size = || self.store.renew(&digest).then(|| self.store.size(&digest)).flatten();

        match staged.or_else(stored_size) {
            None => Err(ArchiveError::MissingBlob(digest)),
            Some(got) if got != blob.size => {
                Err(ArchiveError::WrongSize { digest, expected: blob.size, got })
            }
            Some(_) => Ok(()),
        }
    }

    fn document(&self, descriptor: &Descriptor) -> Result<Vec<u8>, ArchiveError> {
        self.check_size(descriptor)?;
        let digest = descriptor.digest;
        self.bytes(&digest)
    }

    fn bytes(&self, digest: &Digest) -> Result<Vec<u8>, ArchiveError> {
        let digest = *digest;
        let Some((staged, _)) = self.staged.get(&digest) else { return Ok(self.store.document(&digest)?) };
        let bytes = File::open(&staged.0).and_then(|file| files::read_bounded(file, MAX_DOCUMENT_BYTES));
        bytes.map_err(|source| ManifestError::Unreadable { digest, source }.into())
    }

    /// Publishes only the blobs that the images need. The other staged files are deleted on drop.
    fn publish(&self, images: &[Loaded]) -> Result<(), ArchiveError> {
        let mut published = BTreeSet::new();
        // In reverse, so that an image's manifest comes last.
        for (digest, _) in images.iter().flat_map(Loaded::all).flat_map(|image| image.blobs.iter().rev()) {
            if let Some((staged, _)) = self.staged.get(digest)
                && published.insert(*digest)
            {
                let synced = File::open(&staged.0).and_then(|file| file.sync_all());
                synced.and_then(|()| self.store.publish(&staged.0, digest)).map_err(ArchiveError::Store)?;
            }
        }

        Ok(())
    }
}

/// Resolves a link's target relative to the link's directory.
fn resolve_link(directory: &str, target: &str) -> String {
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }

    parts.join("/")
}

fn copy_hashed(reader: &mut impl Read, path: &Path) -> Result<(Digest, u64), ArchiveError> {
    let mut file = File::create_new(path).map_err(ArchiveError::Store)?;
    let mut hasher = Sha256::new();
    let mut size = 0;
    let mut buffer = vec![0; 128 << 10];
    loop {
        let count = match reader.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(ArchiveError::Corrupted(error)),
        };

        hasher.update(&buffer[..count]);
        file.write_all(&buffer[..count]).map_err(ArchiveError::Store)?;
        size += count as u64;
    }

    Ok((Digest::from_bytes(hasher.finalize().into()), size))
}

#[cfg(test)]
mod tests;
