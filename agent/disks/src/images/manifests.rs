//! Stores and deletes manifests in the cluster's registry.
//!
//! A manifest's record lists every blob that it needs, which keeps them from being deleted. A push succeeds
//! once two nodes have them. When a tag moves, its previous image remains available by digest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use agent_cluster::clock;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::object_cache::Key;
use agent_cluster::store::own_disk::OwnDiskFault;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder};
use agent_objects::objects::Freshness;
use api::reference::OWN_REGISTRY;
use api::typed::{Image, ImageBlob, ImageSpec};
use api::{Object, duration, keys};
use images::Digest;
use images::distribution::{DistributionError, Document, ManifestName, disk_error_message};
use raft_store::{Revision, View};
use serde_json::{Value, json};

use super::catalog::record;
use super::copies::is_lost;
use super::copies::repair::{are_holders_sufficient, place_copies};
use super::{Images, image_kind, object_names, platforms};

/// The maximum number of manifests in one index.
const MAX_MANIFESTS: usize = 1_000;
/// Attempts to write a record while others push the same name.
const MAX_ATTEMPTS: usize = 20;
const CONTENTION_MESSAGE: &str = "too many concurrent pushes to the same name: try again";

/// The blobs that a manifest needs, starting with itself.
#[derive(Default)]
struct NeededBlobs {
    blobs: Vec<Value>,
    sizes: BTreeMap<Digest, u64>,
}

impl NeededBlobs {
    /// Returns whether the blob is new.
    fn add(&mut self, digest: Digest, size: u64, is_manifest: bool, is_elsewhere: bool) -> bool {
        if self.sizes.insert(digest, size).is_some() {
            return false;
        }

        let mut blob = json!({"digest": digest.to_string(), "size": size});
        ImageBlob::edit_json(&mut blob).is_manifest().set_or_omit(is_manifest);
        ImageBlob::edit_json(&mut blob).is_elsewhere().set_or_omit(is_elsewhere);
        self.blobs.push(blob);

        true
    }
}

impl Images {
    /// Stores a manifest whose blobs have been pushed.
    pub async fn put_manifest(
        &self,
        repository: &str,
        name: &ManifestName,
        media_type: &str,
        bytes: &[u8],
    ) -> Result<(Digest, Option<Digest>), DistributionError> {
        let digest = Digest::of(bytes);
        if let ManifestName::Digest(declared_digest) = name
            && *declared_digest != digest
        {
            return Err(DistributionError::DigestMismatch { expected: *declared_digest, got: digest });
        }

        let document = Document::parse(bytes, media_type)?;
        let view = self.objects.view(Freshness::Linearizable).await.map_err(|error| unavailable(&error))?;
        let mut entries = self.pushed_platforms(&view, repository, &document).await?;
        let primary_image = entries.first().and_then(|(_, primary_image)| *primary_image);
        let needed = self.needed_blobs(&view, repository, (digest, bytes), primary_image).await?;

        // Store the manifest, and get every blob that it needs onto this node.
        let store = self.store.clone();
        let copy = bytes.to_vec();
        let put_result =
            clock::blocking(move || store.put(&digest, copy.len() as u64, copy.as_slice())).await;
        put_result.map_err(|error| unavailable(&error))?.map_err(|error| unavailable(&error))?;

        for (blob, size) in &needed.sizes {
            if !self.store.renew(blob) && !self.fetch_from_any_node(blob, *size).await {
                self.catalog.uploads.unlink_blob(repository, blob);
                return Err(DistributionError::MissingManifestBlob(*blob, repository.into()));
            }
        }

        let mut blobs: Vec<(Digest, u64)> =
            needed.sizes.iter().map(|(digest, size)| (*digest, *size)).collect();
        // The largest blob selects the second node, which may already have that layer from another image.
        blobs.sort_by_key(|(_, size)| Reverse(*size));

        // Build the record's spec.
        let is_index = document.manifests().next().is_some();
        let primary_blobs = needed.blobs.iter().map(ImageBlob::new).filter(|blob| !blob.is_elsewhere());
        let size: i64 = primary_blobs.map(|blob| blob.size()).sum();
        let mut spec = json!({
            "digest": primary_image.unwrap_or(digest).to_string(), "size": size, "blobs": needed.blobs,
        });

        if is_index {
            ImageSpec::edit_json(&mut spec).index().set(&digest.to_string());
        }
        if let Some(subject) = document.subject() {
            ImageSpec::edit_json(&mut spec).subject().set(&subject.to_string());
        }

        entries.extend(self.architecture(digest).await.map(|architecture| (architecture, Some(digest))));
        platforms::record_in_spec(&mut spec, &view, entries);

        // Replicate and record, again if a drain has made the holders insufficient meanwhile.
        let mut holders = Vec::new();
        loop {
            holders = place_copies(self, &blobs, holders).await.map_err(|why| {
                DistributionError::Unavailable(format!(
                    "the push failed because {why}: check 'skein cluster status' and push again"
                ))
            })?;

            let revision = self.write_record(repository, name, &spec, &json!({"holders": holders})).await?;
            if are_holders_sufficient(&self.cluster, &holders, revision).await {
                return Ok((digest, document.subject()));
            }
        }
    }

    /// The images of an index that the repository has, by architecture. Those of the cluster's nodes come first.
    async fn pushed_platforms(
        &self,
        view: &View,
        repository: &str,
        index: &Document,
    ) -> Result<Vec<(String, Option<Digest>)>, DistributionError> {
        let mut architectures = ["amd64", "arm64"].map(String::from);
        let mut entries = Vec::new();
        let cluster_architectures = platforms::cluster_architectures(view);
        architectures.sort_by_key(|architecture| !cluster_architectures.contains(architecture));

        for architecture in architectures {
            for image in index.images_for(&architecture).collect::<Vec<_>>() {
                if self.manifest(view, repository, &ManifestName::Digest(image)).await?.is_some() {
                    entries.push((architecture, Some(image)));
                    break;
                }
            }
        }

        Ok(entries)
    }

    /// All blobs of a manifest and of its child manifests, if the repository has them. `primary` is the primary child.
    async fn needed_blobs(
        &self,
        view: &View,
        repository: &str,
        (root, bytes): (Digest, &[u8]),
        primary: Option<Digest>,
    ) -> Result<NeededBlobs, DistributionError> {
        let mut needed = NeededBlobs::default();
        let mut queue = VecDeque::from([(root, bytes.to_vec(), false)]);
        while let Some((digest, bytes, is_elsewhere)) = queue.pop_front() {
            if !needed.add(digest, bytes.len() as u64, true, is_elsewhere) {
                continue;
            }
            if queue.len() > MAX_MANIFESTS {
                return Err(DistributionError::InvalidManifest(format!(
                    "the index has more than {MAX_MANIFESTS} manifests"
                )));
            }

            let document = Document::parse(&bytes, "")?;
            for blob in document.blobs() {
                let known_size = self.blob_size_in(view, repository, &blob.digest);
                let size = known_size
                    .ok_or_else(|| DistributionError::MissingManifestBlob(blob.digest, repository.into()))?;
                if size != blob.size {
                    let declared_size = blob.size;
                    return Err(DistributionError::InvalidManifest(format!(
                        "{} has {size} bytes, not {declared_size}",
                        blob.digest
                    )));
                }

                needed.add(blob.digest, size, false, is_elsewhere);
            }

            // An index may list images that were never pushed here, because users push only the platforms that they have.
            let mut children: Vec<_> = document.manifests().map(|manifest| manifest.digest).collect();
            children.sort_by_key(|digest| Some(*digest) != primary);

            for manifest in children {
                let name = ManifestName::Digest(manifest);
                if let Some((_, bytes)) = self.manifest(view, repository, &name).await? {
                    queue.push_back((manifest, bytes, is_elsewhere || Some(manifest) != primary));
                }
            }
        }

        Ok(needed)
    }

    /// The size of a blob that the repository has, or that was just uploaded to it.
    pub fn blob_size_in(&self, view: &View, repository: &str, digest: &Digest) -> Option<u64> {
        let uploaded = self.catalog.uploads.linked_blob_size(repository, digest, clock::millis());
        uploaded.or_else(|| {
            self.catalog.query(view, |index| index.blob(repository, digest).map(|(_, size)| size))
        })
    }

    /// The same for any repository that the user may read.
    pub fn readable_blob_size(
        &self,
        view: &View,
        digest: &Digest,
        may_read: impl Fn(&str) -> bool,
    ) -> Option<u64> {
        let uploaded = self.catalog.uploads.readable_blob_size(digest, &may_read);
        uploaded.or_else(|| self.catalog.query(view, |index| index.readable_blob_size(digest, &may_read)))
    }

    /// Whether a reachable node has a blob, which it then keeps for the client's manifest. One that was lost with its
    /// holders must be pushed again.
    pub async fn reserve_blob(&self, digest: &Digest, size: u64) -> bool {
        let cluster = &self.cluster;
        if self.store.renew(digest) {
            return true;
        }

        let suspects = cluster.suspects();
        for member in cluster.roster.all().iter().map(|member| member.node_id()) {
            if member != cluster.me() && !suspects.contains(&member) {
                let request = Request::HaveBlobs(vec![digest.to_string()]);
                if matches!(cluster.mesh.request(member, request).await, Ok(Response::Blobs(has)) if has == [true])
                {
                    let request = Request::KeepBlob { digest: digest.to_string(), size, from: member.0 };
                    if matches!(cluster.mesh.request(member, request).await, Ok(Response::Done)) {
                        return true;
                    }
                }
            }
        }

        false
    }

    /// A manifest's digest and bytes. A lost image counts as absent, so that clients push it again instead of skipping it.
    pub async fn manifest(
        &self,
        view: &View,
        repository: &str,
        name: &ManifestName,
    ) -> Result<Option<(Digest, Vec<u8>)>, DistributionError> {
        let digest_and_size = self.catalog.query(view, |index| {
            let (key, digest) = index.find(repository, name)?;
            let is_image_lost = |key: &Key| record(view, key).is_some_and(|image| is_lost(&image));
            let is_tag = matches!(name, ManifestName::Tag(_));
            if is_image_lost(key)
                && (is_tag || index.records_containing(repository, &digest).all(is_image_lost))
            {
                return None;
            }

            Some((digest, index.blob(repository, &digest)?.1))
        });

        let Some((digest, size)) = digest_and_size else { return Ok(None) };
        self.fetch_to_serve(&digest, size).await?;

        let store = self.store.clone();
        let result =
            clock::blocking(move || store.document(&digest)).await.map_err(|error| unavailable(&error))?;
        result.map(|bytes| Some((digest, bytes))).map_err(|error| unavailable(&error))
    }

    /// Makes sure that this node has a blob that a client has requested. Storing it would hang with the disk, so
    /// the client is then told to use another node.
    pub async fn fetch_to_serve(&self, digest: &Digest, size: u64) -> Result<(), DistributionError> {
        if self.store.has(digest) {
            return Ok(());
        }

        let problem = tokio::select! {
            biased;
            () = self.cluster.store.until_disk_hangs() => OwnDiskFault::Hangs.to_string(),
            is_fetched = self.fetch_from_any_node(digest, size) => {
                if is_fetched {
                    return Ok(());
                }
                format!("no reachable node has {digest}")
            }
        };

        Err(DistributionError::Unavailable(problem))
    }

    /// Records a name, and keeps its previous image by digest if nothing else references it. Deletes the
    /// untagged records of images that the new one includes.
    async fn write_record(
        &self,
        repository: &str,
        name: &ManifestName,
        spec: &Value,
        status: &Value,
    ) -> Result<Revision, DistributionError> {
        // The manifest's own digest comes first.
        let manifests = ImageSpec::new(spec).blobs().filter(|blob| blob.is_manifest());
        let included_digests: Vec<Digest> = manifests.filter_map(|blob| blob.digest().parse().ok()).collect();
        let mut attempts = Attempts::up_to(MAX_ATTEMPTS);
        while attempts.next().await.is_some() {
            let view =
                self.objects.view(Freshness::Linearizable).await.map_err(|error| unavailable(&error))?;
            let reference = reference(repository, name);
            let image = image_object(&reference, spec, status);
            let key = keys::object(image_kind(), "", image.name());
            let mut transaction = TransactionBuilder::new().put(&key, image.to_vec());
            let stored_entry = view.get(key.as_bytes());
            transaction = transaction.expect_unchanged(&key, stored_entry);

            if let Some((digest_key, object)) =
                self.digest_record(&view, repository, key.as_bytes(), &included_digests)
            {
                transaction = transaction.put(&digest_key, object.to_vec());
            }

            for obsolete_key in
                self.catalog.query(&view, |index| index.redundant_records(repository, &included_digests))
            {
                if obsolete_key != key.as_bytes() {
                    transaction = transaction.delete(&String::from_utf8_lossy(&obsolete_key));
                }
            }

            match self.cluster.store.transact(transaction.build(), None).await {
                Err(TransactError::CompareFailed { .. }) => {}
                result => return result.map_err(|error| unavailable(&error)),
            }
        }

        Err(DistributionError::Unavailable(CONTENTION_MESSAGE.into()))
    }

    /// The record that keeps the image at `key` available by digest. `None` if another record, or the replacing one, includes it.
    fn digest_record(
        &self,
        view: &View,
        repository: &str,
        key: &[u8],
        included_digests: &[Digest],
    ) -> Option<(String, Object)> {
        let old = record(view, &key.to_vec())?;
        let (digest, has_others) = self.catalog.query(view, |index| {
            let digest = index.digest_at(repository, &key.to_vec())?;
            Some((digest, index.records_containing(repository, &digest).count() > 1))
        })?;

        let has_subject = !Image::of(&old).spec().subject().is_empty();
        if has_others
            || included_digests.first() == Some(&digest)
            || (!has_subject && included_digests.contains(&digest))
        {
            return None;
        }

        let reference = reference(repository, &ManifestName::Digest(digest));
        let object = image_object(&reference, Image::of(&old).spec().json(), Image::of(&old).status().json());
        Some((keys::object(image_kind(), "", object.name()), object))
    }

    /// Deletes a tag, or a manifest with all its names.
    pub async fn delete_manifest(
        &self,
        repository: &str,
        name: &ManifestName,
    ) -> Result<(), DistributionError> {
        let mut attempts = Attempts::up_to(MAX_ATTEMPTS);
        while attempts.next().await.is_some() {
            let view =
                self.objects.view(Freshness::Linearizable).await.map_err(|error| unavailable(&error))?;
            let transaction = self.plan_deletion(&view, repository, name)?;
            match self.cluster.store.transact(transaction.build(), None).await {
                Err(TransactError::CompareFailed { .. }) => {}
                result => return result.map(drop).map_err(|error| unavailable(&error)),
            }
        }

        Err(DistributionError::Unavailable(CONTENTION_MESSAGE.into()))
    }

    fn plan_deletion(
        &self,
        view: &View,
        repository: &str,
        name: &ManifestName,
    ) -> Result<TransactionBuilder, DistributionError> {
        let not_found =
            || DistributionError::NoManifest { repository: repository.into(), reference: name_text(name) };
        let (key, digest) = self
            .catalog
            .query(view, |index| index.find(repository, name).map(|(key, digest)| (key.clone(), digest)))
            .ok_or_else(not_found)?;

        // A concurrent push to the same name is not deleted.
        let delete = |transaction: TransactionBuilder, key: &Key| {
            let text = String::from_utf8_lossy(key);
            transaction.expect_unchanged(&text, view.get(key)).delete(&text)
        };
        let mut transaction = TransactionBuilder::new();

        match name {
            ManifestName::Tag(_) => {
                transaction = delete(transaction, &key);
                if let Some((digest_key, object)) = self.digest_record(view, repository, &key, &[]) {
                    transaction = transaction.put(&digest_key, object.to_vec());
                }
            }
            ManifestName::Digest(_) => {
                let records: Vec<Key> =
                    self.catalog.query(view, |index| index.records_for_digest(repository, &digest));
                if records.is_empty() {
                    return Err(DistributionError::Unsupported(format!(
                        "an index references {digest}: delete the index first"
                    )));
                }

                transaction = records.iter().fold(transaction, delete);
            }
        }

        Ok(transaction)
    }
}

fn image_object(reference: &str, spec: &Value, status: &Value) -> Object {
    let [name, _] = object_names(reference);
    let mut image = Object(json!({
        "apiVersion": image_kind().api_version(), "kind": "Image",
        "metadata": {"name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed())},
        "spec": spec, "status": status,
    }));

    Image::edit(&mut image).spec().reference().set(reference);
    image
}

fn name_text(name: &ManifestName) -> String {
    match name {
        ManifestName::Tag(tag) => tag.clone(),
        ManifestName::Digest(digest) => digest.to_string(),
    }
}

fn reference(repository: &str, name: &ManifestName) -> String {
    let separator = if matches!(name, ManifestName::Tag(_)) { ':' } else { '@' };
    format!("{OWN_REGISTRY}/{repository}{separator}{}", name_text(name))
}

fn unavailable(error: &dyn std::fmt::Display) -> DistributionError {
    DistributionError::Unavailable(error.to_string())
}

/// The error for a failed write to disk.
pub fn disk_fault(error: &std::io::Error) -> DistributionError {
    DistributionError::Unavailable(disk_error_message(error))
}
