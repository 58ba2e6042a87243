//! Copies image blobs between nodes, and records a new image once it has enough copies.
//!
//! [`plan`] decides where copies belong. Data from peers is not trusted: the image store verifies every blob
//! against its digest.

mod plan;
pub mod repair;
pub mod report;
pub mod survey;

use std::collections::BTreeSet;
use std::io::BufRead;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{self, Request, Response};
use agent_cluster::mesh::{Class, MeshError};
use agent_cluster::store::{Store, TransactionBuilder};
use api::typed::{Image, ImageBlob, ImageSpec};
use api::{Object, duration, keys};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use images::{Digest, Loaded, Manifest, ManifestError, PutError};
use parking_lot::Mutex;
use raft_store::{NodeId, Revision};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::warn;

use super::{
    ImageError, Images, UNTAGGED, blobs_of, find, image_kind, object_names, parse_digest, parse_name,
    platforms, primary_blobs,
};
use repair::{are_holders_sufficient, place_copies};

/// Blobs of one image that are fetched concurrently.
pub(super) const CONCURRENT_BLOBS: usize = 4;
/// Idle time after which a download switches to another holder.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes that are read or written at a time. Each chunk costs a switch to another thread.
const CHUNK_BYTES: usize = 256 << 10;
/// The minimum write rate of a disk, in bytes per second.
const MIN_DISK_BYTES_PER_SECOND: u64 = 4 << 20;

impl Images {
    /// Unpacks an image's layers on this node and returns its manifest digest. A corrupt blob is fetched again.
    pub async fn ensure_unpacked(&self, image: &Object) -> Result<Digest, ImageError> {
        platforms::check(image)?;
        let (manifest, blobs) = self.blobs_for_this_node(image).await?;
        let mut refetches_left = blobs.len();
        loop {
            self.fetch_missing(image, &blobs).await?;
            let store = self.store.clone();
            let result = clock::blocking(move || store.unpacked(&manifest).map(drop)).await;
            match result.map_err(|error| ImageError::Corrupted(error.to_string()))? {
                Err(error) if error.corrupted_blob().is_some() && refetches_left > 0 => {
                    let blob = error.corrupted_blob().map(|digest| digest.to_string());
                    warn!(image = image.name(), blob, "a blob is corrupted on this node: fetching it again");
                    refetches_left -= 1;
                }
                result => return Ok(result.map(|()| manifest)?),
            }
        }
    }

    /// Fetches the blobs of an image for this node's architecture, and returns their manifest's digest.
    pub async fn fetch_all(&self, image: &Object) -> Result<Digest, ImageError> {
        let (manifest, blobs) = self.blobs_for_this_node(image).await?;
        self.fetch_missing(image, &blobs).await.map(|()| manifest)
    }

    async fn blobs_for_this_node(&self, image: &Object) -> Result<(Digest, Vec<(Digest, u64)>), ImageError> {
        let digest = parse_digest(platforms::manifest(image))?;
        if platforms::manifest(image) == Image::of(image).spec().digest() {
            return Ok((digest, primary_blobs(image)?));
        }

        Ok((digest, self.blobs_of_manifest(image, digest).await?))
    }

    /// One of an image's manifests, with its config and layers.
    pub(super) async fn blobs_of_manifest(
        &self,
        image: &Object,
        digest: Digest,
    ) -> Result<Vec<(Digest, u64)>, ImageError> {
        let [bytes] = self.documents(image, [digest]).await?;
        let manifest =
            Manifest::parse(&digest, &bytes).map_err(|error| ImageError::Corrupted(error.to_string()))?;
        let blobs = manifest.blobs().map(|blob| (blob.digest, blob.size));

        Ok(std::iter::once((digest, bytes.len() as u64)).chain(blobs).collect())
    }

    /// The architecture in the config of a local image.
    pub(super) async fn architecture(&self, manifest: Digest) -> Option<String> {
        let store = self.store.clone();
        let config = clock::blocking(move || store.config(&store.manifest(&manifest)?)).await.ok()?.ok()?;

        // Tools write anything here, and it ends up in messages.
        let is_name =
            |name: &String| (1..=16).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric());

        Some(config.architecture).filter(is_name)
    }

    /// The raw documents of an image: manifests, indexes or its config.
    pub async fn documents<const N: usize>(
        &self,
        image: &Object,
        digests: [Digest; N],
    ) -> Result<[Vec<u8>; N], ImageError> {
        let blobs: Vec<_> = blobs_of(image)?.into_iter().filter(|(blob, _)| digests.contains(blob)).collect();
        self.fetch_missing(image, &blobs).await?;

        let store = self.store.clone();
        let read_result = clock::blocking(move || {
            let mut documents = [const { Vec::new() }; N];
            for (document, digest) in documents.iter_mut().zip(&digests) {
                *document = store.document(digest)?;
            }
            Ok(documents)
        });

        let read_result = read_result.await.map_err(|error| ImageError::Corrupted(error.to_string()))?;
        read_result.map_err(|error: ManifestError| ImageError::Corrupted(error.to_string()))
    }

    /// Fetches the image's blobs that this node lacks.
    pub async fn fetch_missing(&self, image: &Object, blobs: &[(Digest, u64)]) -> Result<(), ImageError> {
        if blobs.iter().all(|(digest, _)| self.store.has(digest)) {
            return Ok(());
        }

        let holders = holders(image);
        let failed_nodes = Mutex::new(self.cluster.suspects());
        let fetch = async |(digest, size): &(Digest, u64)| {
            let lock = self.blob_lock(digest);
            let _guard = lock.lock().await;

            if self.store.has(digest) {
                return Ok(());
            }
            if self.fetch_from_any(&holders, &failed_nodes, digest, *size).await {
                self.store.settle([*digest]);
                return Ok(());
            }

            let is_quarantined = self.store.is_quarantined(digest);
            let holders = if holders.is_empty() { "none".into() } else { holders.join(", ") };
            let digest = digest.to_string();
            let reference = Image::of(image).spec().reference().to_string();

            Err(if is_quarantined {
                ImageError::NoGoodCopy { digest, reference, holders }
            } else {
                ImageError::NoHolder { digest, holders }
            })
        };

        stream::iter(blobs.iter().map(Ok)).try_for_each_concurrent(CONCURRENT_BLOBS, fetch).await
    }

    /// Fetches a blob that this node lacks from any other node.
    pub async fn fetch_from_any_node(&self, digest: &Digest, size: u64) -> bool {
        let lock = self.blob_lock(digest);
        let _guard = lock.lock().await;
        self.store.renew(digest)
            || self.fetch_from_any(&[], &Mutex::new(self.cluster.suspects()), digest, size).await
    }

    fn blob_lock(&self, digest: &Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.fetch_locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(*digest).or_default().clone()
    }

    /// Fetches one blob from any node that has it. The `failed_nodes` are tried last.
    async fn fetch_from_any(
        &self,
        holders: &[String],
        failed_nodes: &Mutex<BTreeSet<NodeId>>,
        digest: &Digest,
        size: u64,
    ) -> bool {
        let cluster = &self.cluster;
        // Holders first, then all others: a node that pulled the image to run it has its blobs too.
        let holder_members = holders.iter().filter_map(|name| cluster.roster.by_name(name));
        let mut candidates: Vec<_> = holder_members
            .chain(cluster.roster.all())
            .filter(|member| member.node_id() != cluster.me())
            .collect();
        let failed_nodes = || failed_nodes.lock();
        let earlier_failures = failed_nodes().clone();
        candidates.sort_by_key(|member| earlier_failures.contains(&member.node_id()));

        let mut tried_ids = BTreeSet::new();
        for member in candidates {
            if !tried_ids.insert(member.id) {
                continue;
            }
            if self.download(member.node_id(), digest, size).await.is_ok() {
                return true;
            }

            failed_nodes().insert(member.node_id());
        }

        false
    }

    /// Fetches one blob from one member, unless this node has it or receives it meanwhile.
    pub async fn fetch(&self, from: NodeId, digest: &Digest, size: u64) -> Result<(), ImageError> {
        let lock = self.blob_lock(digest);
        let _guard = lock.lock().await;
        if self.store.renew(digest) { Ok(()) } else { self.download(from, digest, size).await }
    }

    /// Downloads one blob from one member, verifies and syncs it. The caller holds the blob's lock.
    async fn download(&self, from: NodeId, digest: &Digest, size: u64) -> Result<(), ImageError> {
        let name = self.cluster.roster.get(from).map_or_else(|| from.to_string(), |member| member.name);
        let fetch_error = |reason: String| ImageError::Fetch { from: name.clone(), why: reason };

        let request = Request::FetchBlob(digest.to_string());
        let (_send, mut receive) = self
            .cluster
            .mesh
            .open(from, Class::Bulk, &request)
            .await
            .map_err(|error: MeshError| fetch_error(error.to_string()))?;

        let timeout_error = || fetch_error(format!("the peer sent no data for {} s", IDLE_TIMEOUT.as_secs()));
        let response = tokio::time::timeout(IDLE_TIMEOUT, wire::read_frame::<Response>(&mut receive)).await;
        match response.map_err(|_| timeout_error())? {
            Ok(Response::Blob { size: peer_size }) if peer_size == size => {}
            Ok(Response::Refused(reason)) => return Err(fetch_error(reason)),
            Ok(_) => return Err(fetch_error("the peer's copy has a different size".into())),
            Err(error) => return Err(fetch_error(error.to_string())),
        }

        let (sender, writer) = self.start_blob_writer(*digest, size);
        // The writer detects a truncated stream, whatever the cause.
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let mut chunk_reader = (&mut receive).take(CHUNK_BYTES as u64);
            let Ok(Ok(1..)) = tokio::time::timeout(IDLE_TIMEOUT, chunk_reader.read_to_end(&mut chunk)).await
            else {
                break;
            };
            if !matches!(tokio::time::timeout(IDLE_TIMEOUT, sender.send(chunk.into())).await, Ok(Ok(()))) {
                break;
            }
        }

        drop(sender);
        finish_write(writer, size).await.map_err(fetch_error)
    }

    /// Stores a blob from the chunks that are sent to it, once it is complete.
    pub(super) fn start_blob_writer(&self, digest: Digest, size: u64) -> (mpsc::Sender<Bytes>, Writer) {
        let (sender, mut chunks) = mpsc::channel::<Bytes>(8);
        let store = self.store.clone();
        let writer = clock::blocking(move || {
            let mut ingest = store.ingest(&digest, size)?;
            while let Some(chunk) = chunks.blocking_recv() {
                ingest.write(&chunk)?;
            }
            ingest.finish()
        });

        (sender, writer)
    }

    /// Sends a blob. One that turns out to be corrupt no longer counts as a copy.
    pub async fn send_blob(&self, digest: &Digest, file: std::fs::File, to: &mut (impl AsyncWrite + Unpin)) {
        let mut file = tokio::fs::File::from_std(file);
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = file.read(&mut buffer).await {
            hasher.update(&buffer[..count]);
            if to.write_all(&buffer[..count]).await.is_err() {
                return;
            }
        }

        if Digest::from_bytes(hasher.finalize().into()) != *digest {
            let store = self.store.clone();
            let digest = *digest;
            if let Ok(false) = clock::blocking(move || store.verify(&digest)).await {
                warn!(%digest, "a blob is corrupted on this node: moved it aside");
            }
        }
    }

    /// Loads a streamed archive, replicates its images to a second node, and records them.
    pub async fn load(
        &self,
        archive: impl BufRead + Send + 'static,
        name: Option<String>,
        unnamed: Unnamed,
    ) -> Result<Vec<Object>, ImageError> {
        let store = self.store.clone();
        let architectures = platforms::cluster_architectures(&self.cluster.store.view());
        let name_error = move |name: Option<&str>| match name {
            None => (unnamed == Unnamed::Refuse).then(|| ImageError::NoName.to_string()),
            Some(name) => parse_name(name).err().map(|error| error.to_string()),
        };

        let load_task =
            clock::blocking(move || store.load_if(archive, name.as_deref(), &architectures, name_error));
        let loaded_images = load_task.await.map_err(|error| ImageError::Archive(error.to_string()))?;
        let loaded_images = loaded_images.map_err(|error| ImageError::Archive(error.to_string()))?;

        let mut records = Vec::new();
        for image in loaded_images {
            let record = match &image.name {
                Some(name) => {
                    replicate_and_record(self, &parse_name(name)?.to_string(), &image, false).await?
                }
                None => self.record_untagged(&image).await?,
            };
            records.push(record);
        }

        Ok(records)
    }

    /// Returns a record without a tag. It is not stored if the cluster has the image, which would then outlive its names.
    async fn record_untagged(&self, image: &Loaded) -> Result<Object, ImageError> {
        let reference = format!("{UNTAGGED}@{}", image.manifest);
        let existing_record = find(&self.cluster.store.view(), &reference);

        match existing_record {
            Some(record) => Ok(with_name(&record, &reference).1),
            None => replicate_and_record(self, &reference, image, false).await,
        }
    }
}

/// What a load does with an image that has no name in its archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unnamed {
    Refuse,
    Keep,
}

type Writer = JoinHandle<Result<(), PutError>>;

/// Waits for a writer whose input has ended.
pub(super) async fn finish_write(writer: Writer, size: u64) -> Result<(), String> {
    let result =
        tokio::time::timeout(IDLE_TIMEOUT + Duration::from_secs(size / MIN_DISK_BYTES_PER_SECOND), writer)
            .await;
    let result = result.map_err(|_| "timed out writing to this node's disk".to_string())?;
    result.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Replicates a local image to a second node, and records it.
pub async fn replicate_and_record(
    images: &Images,
    reference: &str,
    image: &Loaded,
    is_built: bool,
) -> Result<Object, ImageError> {
    // No registry has the architectures that a build has left out, so no node must ask for them.
    let searched_architectures = if is_built { vec!["amd64".into(), "arm64".into()] } else { Vec::new() };
    replicate_and_record_with(images, reference, image, is_built, &searched_architectures, &[]).await
}

/// The same for an image whose index was searched for these architectures. The `annotations` describe its pull.
pub(super) async fn replicate_and_record_with(
    images: &Images,
    reference: &str,
    image: &Loaded,
    is_built: bool,
    searched_architectures: &[String],
    annotations: &[(&str, &str)],
) -> Result<Object, ImageError> {
    let (mut spec, blobs) = spec_of(reference, image, is_built);
    let mut entries: Vec<(String, Option<Digest>)> = Vec::new();
    for variant in image.all() {
        let architecture = match &variant.architecture {
            None => images.architecture(variant.manifest).await,
            known_architecture => known_architecture.clone(),
        };
        entries.extend(architecture.map(|architecture| (architecture, Some(variant.manifest))));
    }

    // Of several variants, nodes run the first.
    entries.dedup_by(|later, earlier| later.0 == earlier.0);
    for architecture in searched_architectures {
        if image.index.is_some() && entries.iter().all(|(present, _)| present != architecture) {
            entries.push((architecture.clone(), None));
        }
    }
    platforms::record_in_spec(&mut spec, &images.cluster.store.view(), entries);

    // Repeat if a drain has made the holders insufficient meanwhile.
    let mut holders = Vec::new();
    loop {
        let placement = place_copies(images, &blobs, holders).await;
        holders = placement.map_err(|why| ImageError::TooFewCopies { reference: reference.into(), why })?;

        let (object, revision) =
            write_image_record(&images.cluster.store, reference, &spec, &holders, annotations).await?;
        if are_holders_sufficient(&images.cluster, &holders, revision).await {
            return Ok(object);
        }
    }
}

/// Whether the record says that no node has the image.
pub fn is_lost(image: &Object) -> bool {
    Image::of(image).status().holders().is_empty()
}

/// Whether a listed holder of the image is up.
pub(super) fn has_reachable_holder(cluster: &Cluster, image: &Object) -> bool {
    let nodes = survey::current_nodes(cluster);
    holders(image).iter().any(|name| nodes.is_up(name))
}

fn holders(image: &Object) -> Vec<String> {
    Image::of(image).status().holders().map(String::from).collect()
}

/// The spec of an image's record, and the blobs of all its platforms.
fn spec_of(reference: &str, image: &Loaded, is_built: bool) -> (Value, Vec<(Digest, u64)>) {
    let mut seen_digests: BTreeSet<Digest> = image.blobs.iter().map(|(digest, _)| *digest).collect();
    let other_blobs = image
        .others
        .iter()
        .flat_map(|variant| &variant.blobs)
        .filter(|(digest, _)| seen_digests.insert(*digest));
    let blobs: Vec<(Digest, u64)> = image.blobs.iter().chain(other_blobs).copied().collect();

    // The registry serves the manifests of a built index by their digests.
    let is_manifest = |digest: Digest| {
        is_built
            && image
                .index
                .is_some_and(|index| index == digest || image.all().any(|variant| variant.manifest == digest))
    };
    let blob_entries = blobs.iter().enumerate().map(|(position, (digest, size))| {
        let mut blob = json!({"digest": digest.to_string(), "size": size});
        ImageBlob::edit_json(&mut blob).is_elsewhere().set_or_omit(position >= image.blobs.len());
        ImageBlob::edit_json(&mut blob).is_manifest().set_or_omit(is_manifest(*digest));
        blob
    });

    let size: u64 = image.blobs.iter().map(|(_, size)| size).sum();
    let mut spec = json!({
        "reference": reference, "digest": image.manifest.to_string(), "size": size, "blobs": blob_entries.collect::<Value>(),
    });
    if let Some(index) = &image.index {
        ImageSpec::edit_json(&mut spec).index().set(&index.to_string());
    }

    ImageSpec::edit_json(&mut spec).built().set_or_omit(is_built);
    (spec, blobs)
}

async fn write_image_record(
    store: &Store,
    reference: &str,
    spec: &Value,
    holders: &[String],
    annotations: &[(&str, &str)],
) -> Result<(Object, Revision), ImageError> {
    let [name, _] = object_names(reference);
    let key = keys::object(image_kind(), "", &name);
    let mut object = Object(json!({
        "apiVersion": image_kind().api_version(), "kind": "Image",
        "metadata": {"name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed())},
        "spec": spec, "status": {"holders": holders},
    }));

    for (name, value) in annotations {
        object.set_annotation(name, value);
    }

    // The last load of a name wins, as with a tag.
    let revision = store.transact(TransactionBuilder::new().put(&key, object.to_vec()).build(), None).await?;
    Ok((object, revision))
}

/// Records an image under a further name.
pub async fn tag(store: &Store, image: &Object, reference: &str) -> Result<Object, ImageError> {
    let (key, new_record) = with_name(image, reference);
    store.transact(TransactionBuilder::new().put(&key, new_record.to_vec()).build(), None).await?;
    Ok(new_record)
}

/// The key and the record of another name for an image.
pub fn with_name(image: &Object, reference: &str) -> (String, Object) {
    let [name, _] = object_names(reference);
    let key = keys::object(image_kind(), "", &name);
    let mut new_record = image.clone().without_resource_version();
    new_record.edit_meta().set_json(json!({
        "name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed()),
    }));
    Image::edit(&mut new_record).spec().reference().set(reference);

    (key, new_record)
}
