//! The catalog of the built-in registry, derived from the Image objects whose names refer to it. A repository
//! serves only the blobs of its own images, so access to one repository does not expose another.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::reference::{OWN_REGISTRY, Reference};

use super::{ManifestName, Page};
use crate::Digest;

/// One image of the registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub repository: String,
    /// `None` if the image is referenced only by digest.
    pub tag: Option<String>,
    /// The manifest or index that the reference resolves to.
    pub digest: Digest,
    /// The manifest that this one refers to (its OCI `subject`).
    pub subject: Option<Digest>,
    /// `digest` itself and, for an index, the manifests that it lists.
    manifests: BTreeSet<Digest>,
    /// All blobs with their sizes, including manifests.
    blobs: BTreeMap<Digest, u64>,
}

impl Entry {
    /// Returns `None` for an image from another registry.
    pub fn from_image(image: &Object) -> Option<Entry> {
        let reference = Reference::parse(image.text("/spec/reference")).ok()?;
        if reference.registry() != OWN_REGISTRY {
            return None;
        }

        let digest_at = |pointer: &str| image.text(pointer).parse::<Digest>().ok();
        let mut blobs = BTreeMap::new();
        let mut manifests = BTreeSet::new();
        for blob in image.list("/spec/blobs") {
            let digest = blob["digest"].as_str()?.parse().ok()?;
            blobs.insert(digest, blob["size"].as_u64()?);
            if blob["isManifest"] == true {
                manifests.insert(digest);
            }
        }

        // A pulled image records its index's digest but does not store the index.
        let index = digest_at("/spec/index").filter(|index| blobs.contains_key(index));
        let digest = index.or(digest_at("/spec/digest"))?;
        manifests.extend([digest, digest_at("/spec/digest")?]);

        Some(Entry {
            repository: reference.path().into(),
            tag: reference.digest().is_none().then(|| reference.tag().into()),
            digest,
            subject: digest_at("/spec/subject"),
            manifests,
            blobs,
        })
    }
}

/// The registry's repositories. `K` is the key of an image record.
#[derive(Clone, Debug)]
pub struct RepositoryIndex<K> {
    repositories: BTreeMap<String, BTreeMap<K, Entry>>,
}

impl<K> Default for RepositoryIndex<K> {
    fn default() -> Self {
        Self { repositories: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> RepositoryIndex<K> {
    /// Applies the creation, update or deletion of a record.
    pub fn change(&mut self, key: &K, before: Option<&Entry>, after: Option<&Entry>) {
        if let Some(before) = before
            && let Some(entries) = self.repositories.get_mut(&before.repository)
        {
            entries.remove(key);
            if entries.is_empty() {
                self.repositories.remove(&before.repository);
            }
        }

        if let Some(after) = after {
            let entries = self.repositories.entry(after.repository.clone()).or_default();
            entries.insert(key.clone(), after.clone());
        }
    }

    fn entries(&self, repository: &str) -> impl Iterator<Item = (&K, &Entry)> {
        self.repositories.get(repository).into_iter().flatten()
    }

    pub fn has_repository(&self, repository: &str) -> bool {
        self.repositories.contains_key(repository)
    }

    /// A page of the repository names that the caller may read, and whether more follow.
    pub fn repositories(&self, page: &Page, may_read: impl Fn(&str) -> bool) -> (Vec<String>, bool) {
        let names = self.repositories.keys().filter(|name| may_read(name)).cloned();
        paginate(names.collect(), page)
    }

    pub fn tags(&self, repository: &str, page: &Page) -> (Vec<String>, bool) {
        let tags: BTreeSet<String> =
            self.entries(repository).filter_map(|(_, entry)| entry.tag.clone()).collect();
        paginate(tags, page)
    }

    /// Finds a manifest by tag or digest. Returns the record's key and the manifest's digest.
    pub fn find(&self, repository: &str, name: &ManifestName) -> Option<(&K, Digest)> {
        let mut entries = self.entries(repository);
        match name {
            ManifestName::Tag(tag) => entries
                .find(|(_, entry)| entry.tag.as_ref() == Some(tag))
                .map(|(key, entry)| (key, entry.digest)),
            ManifestName::Digest(digest) => {
                entries.find(|(_, entry)| entry.manifests.contains(digest)).map(|(key, _)| (key, *digest))
            }
        }
    }

    /// A record that has the blob, and the blob's size.
    pub fn blob(&self, repository: &str, digest: &Digest) -> Option<(&K, u64)> {
        self.entries(repository).find_map(|(key, entry)| Some((key, *entry.blobs.get(digest)?)))
    }

    /// The size of a blob, if it is in any repository that the caller may read.
    pub fn readable_blob_size(&self, digest: &Digest, may_read: impl Fn(&str) -> bool) -> Option<u64> {
        self.repositories.keys().find_map(|name| {
            let (_, size) = self.blob(name, digest)?;
            may_read(name).then_some(size)
        })
    }

    /// The records that resolve to `digest`, under any name.
    pub fn records_for_digest(&self, repository: &str, digest: &Digest) -> Vec<K> {
        let matching = self.entries(repository).filter(|(_, entry)| entry.digest == *digest);
        matching.map(|(key, _)| key.clone()).collect()
    }

    /// The digest that the record with this key resolves to.
    pub fn digest_at(&self, repository: &str, key: &K) -> Option<Digest> {
        self.repositories.get(repository)?.get(key).map(|entry| entry.digest)
    }

    /// The records that contain a manifest, directly or through an index.
    pub fn records_containing(&self, repository: &str, digest: &Digest) -> impl Iterator<Item = &K> {
        self.entries(repository)
            .filter(move |(_, entry)| entry.manifests.contains(digest))
            .map(|(key, _)| key)
    }

    /// The untagged records that a new record makes redundant. `digests` are the new record's manifests,
    /// top-level first. A child manifest with a subject keeps its record, because the referrers API finds it
    /// through that.
    pub fn redundant_records(&self, repository: &str, digests: &[Digest]) -> Vec<K> {
        let is_redundant = |entry: &Entry| {
            let is_top_level = digests.first() == Some(&entry.digest);
            entry.tag.is_none()
                && (is_top_level || entry.subject.is_none() && digests.contains(&entry.digest))
        };
        let records = self.entries(repository).filter(|(_, entry)| is_redundant(entry));
        records.map(|(key, _)| key.clone()).collect()
    }

    /// The manifests that refer to `subject`, each with the key of one record.
    pub fn referrers(&self, repository: &str, subject: &Digest) -> BTreeMap<Digest, K> {
        let referring = self.entries(repository).filter(|(_, entry)| entry.subject == Some(*subject));
        referring.map(|(key, entry)| (entry.digest, key.clone())).collect()
    }
}

fn paginate(names: BTreeSet<String>, page: &Page) -> (Vec<String>, bool) {
    let mut names: Vec<String> =
        names.into_iter().filter(|name| page.last.as_ref().is_none_or(|last| name > last)).collect();

    let count = page.count.unwrap_or(usize::MAX);
    let has_more = names.len() > count;
    names.truncate(count);
    (names, has_more)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn image(reference: &str, manifest: &[u8], blobs: &[&[u8]]) -> Object {
        let blobs = std::iter::once(&manifest).chain(blobs);
        let blobs: Vec<_> =
            blobs.map(|blob| json!({"digest": Digest::of(blob), "size": blob.len()})).collect();
        Object(json!({"spec": {"reference": reference, "digest": Digest::of(manifest), "blobs": blobs}}))
    }

    fn index_of(images: &[Object]) -> RepositoryIndex<usize> {
        let mut index = RepositoryIndex::default();
        for (key, image) in images.iter().enumerate() {
            index.change(&key, None, Entry::from_image(image).as_ref());
        }
        index
    }

    #[test]
    fn repository_serves_only_its_own_blobs() {
        let index = index_of(&[
            image("registry.skein:5000/jane/app:1", b"m1", &[b"layer"]),
            image("registry.skein:5000/eve/app:1", b"m2", &[]),
            image("docker.io/library/nginx:1", b"m3", &[]),
        ]);

        let layer = Digest::of(b"layer");
        assert_eq!(index.blob("jane/app", &layer), Some((&0, 5)));
        assert_eq!(index.blob("eve/app", &layer), None);

        let tag = ManifestName::Tag("1".into());
        assert_eq!(index.find("eve/app", &tag), Some((&1, Digest::of(b"m2"))));
        assert_eq!(index.find("eve/app", &ManifestName::Digest(Digest::of(b"m1"))), None);
        assert_eq!(index.repositories(&Page::default(), |_| true).0, ["eve/app", "jane/app"]);
        assert_eq!(index.repositories(&Page::default(), |name| name.starts_with("jane/")).0, ["jane/app"]);
    }

    #[test]
    fn pages_continue_after_the_last_name() {
        let images = ["c", "a", "b"].map(|tag| image(&format!("registry.skein:5000/x:{tag}"), b"m", &[]));
        let index = index_of(&images);
        let page = |count, last: Option<&str>| Page { count, last: last.map(String::from) };
        assert_eq!(index.tags("x", &page(Some(2), None)), (vec!["a".into(), "b".into()], true));
        assert_eq!(index.tags("x", &page(Some(2), Some("b"))), (vec!["c".into()], false));
        assert_eq!(index.tags("x", &page(Some(0), None)), (vec![], true));
    }

    #[test]
    fn repository_disappears_with_its_last_image() {
        let before = Entry::from_image(&image("registry.skein:5000/x:1", b"m", &[])).unwrap();
        let mut index = RepositoryIndex::default();
        index.change(&0, None, Some(&before));
        assert!(index.has_repository("x"));

        index.change(&0, Some(&before), None);
        assert!(!index.has_repository("x"));
    }
}
