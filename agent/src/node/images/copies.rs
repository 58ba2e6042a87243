//! An image's blobs on their way: to this machine when a pod needs them, to a second one when they are loaded or a holder dies.
//!
//! Decides where blobs come from; a load is acknowledged when two live machines have it (all, when there are fewer). It must not trust
//! bytes: the store of `runtime` verifies every blob against its digest.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::{Object, duration, keys};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use images::{Digest, Loaded, ManifestError, PutError};
use raft_store::NodeId;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::warn;

use super::{ImageError, Images, blobs_of, images, named, needed_here, object_names, parse_digest};
use crate::clock;
use crate::context::MemberContext;
use crate::mesh::wire::{self, Request, Response};
use crate::mesh::{Class, MeshError};
use crate::objects::decode_object;
use crate::store::TransactionBuilder;

/// Blobs of one image that come at a time.
pub(super) const AT_ONCE: usize = 4;
/// How many live machines keep each image.
pub const COPIES: usize = 2;
/// After which one that holds a blob and says nothing is given up for another one.
const SILENCE: Duration = Duration::from_secs(30);
/// Bytes a second that a machine takes at least.
const SLOWEST: u64 = 64 << 10;
/// Bytes a second that a disk takes at least.
const SLOWEST_DISK: u64 = 4 << 20;

impl Images {
    /// The manifest digest of an image, its layers unpacked on this machine. A blob that turns out to be damaged is fetched again.
    pub async fn ensure(&self, cluster: &MemberContext, image: &Object) -> Result<Digest, ImageError> {
        let manifest = parse_digest(image.text("/spec/digest"))?;
        let blobs = needed_here(image)?;
        let mut good_disk = blobs.len();
        loop {
            self.bring(cluster, image, &blobs).await?;
            let store = self.store.clone();
            let unpacked = clock::blocking(move || store.unpacked(&manifest).map(drop)).await;
            match unpacked.map_err(|error| ImageError::Damaged(error.to_string()))? {
                Err(error) if error.damaged().is_some() && good_disk > 0 => {
                    let blob = error.damaged().map(|digest| digest.to_string());
                    warn!(image = image.name(), blob, "damaged on this machine's disk: it is fetched again");
                    good_disk -= 1;
                }
                unpacked => return Ok(unpacked.map(|()| manifest)?),
            }
        }
    }

    /// The same for all that an image needs.
    pub async fn bring_all(&self, cluster: &MemberContext, image: &Object) -> Result<(), ImageError> {
        self.bring(cluster, image, &needed_here(image)?).await
    }

    /// Documents of the image as they are written: manifests, indexes, its configuration.
    pub async fn documents<const N: usize>(
        &self,
        cluster: &MemberContext,
        image: &Object,
        wanted: [Digest; N],
    ) -> Result<[Vec<u8>; N], ImageError> {
        let blobs: Vec<_> = blobs_of(image)?.into_iter().filter(|(blob, _)| wanted.contains(blob)).collect();
        self.bring(cluster, image, &blobs).await?;
        let store = self.store.clone();
        let read = clock::blocking(move || {
            let mut documents = [const { Vec::new() }; N];
            for (document, digest) in documents.iter_mut().zip(&wanted) {
                *document = store.document(digest)?;
            }
            Ok(documents)
        });
        let read = read.await.map_err(|error| ImageError::Damaged(error.to_string()))?;
        read.map_err(|error: ManifestError| ImageError::Damaged(error.to_string()))
    }

    /// Fetches the image's blobs that this machine lacks.
    pub async fn bring(
        &self,
        cluster: &MemberContext,
        image: &Object,
        blobs: &[(Digest, u64)],
    ) -> Result<(), ImageError> {
        if blobs.iter().all(|(digest, _)| self.store.has(digest)) {
            return Ok(());
        }
        let (holders, failed) = (holders(image), Mutex::new(cluster.suspects()));
        let fetch = async |(digest, size): &(Digest, u64)| {
            let lock = self.lock_of(digest);
            let _one = lock.lock().await;
            if self.store.has(digest) || self.fetch_from_any(cluster, &holders, &failed, digest, *size).await
            {
                return Ok(());
            }
            let damaged = self.store.is_damaged(digest);
            let (digest, holders) = (digest.to_string(), holders.join(", "));
            let reference = image.text("/spec/reference").to_string();
            Err(match damaged {
                true => ImageError::NoGoodCopy { digest, reference, holders },
                false => ImageError::NoHolder { digest, holders },
            })
        };
        stream::iter(blobs.iter().map(Ok)).try_for_each_concurrent(AT_ONCE, fetch).await
    }

    /// Fetches a blob that this machine lacks from any other one.
    pub async fn fetch_from_anybody(&self, cluster: &MemberContext, digest: &Digest, size: u64) -> bool {
        let lock = self.lock_of(digest);
        let _one = lock.lock().await;
        self.store.has(digest)
            || self.fetch_from_any(cluster, &[], &Mutex::new(cluster.suspects()), digest, size).await
    }

    fn lock_of(&self, digest: &Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.fetching.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, lock| Arc::strong_count(lock) > 1);
        all.entry(*digest).or_default().clone()
    }

    /// Fetches one blob from whoever has it, if anybody has. Who `failed` before is asked last.
    async fn fetch_from_any(
        &self,
        cluster: &MemberContext,
        holders: &[String],
        failed: &Mutex<BTreeSet<NodeId>>,
        digest: &Digest,
        size: u64,
    ) -> bool {
        // Holders first, then everyone: a machine that pulled the image to run it has its blobs as well.
        let named = holders.iter().filter_map(|name| cluster.roster.by_name(name));
        let mut candidates: Vec<_> =
            named.chain(cluster.roster.all()).filter(|member| member.node_id() != cluster.me()).collect();
        let failed = || failed.lock().unwrap_or_else(PoisonError::into_inner);
        let before = failed().clone();
        candidates.sort_by_key(|member| before.contains(&member.node_id()));
        let mut tried = BTreeSet::new();
        for member in candidates {
            if !tried.insert(member.id) {
                continue;
            }
            if self.fetch(cluster, member.node_id(), digest, size).await.is_ok() {
                return true;
            }
            failed().insert(member.node_id());
        }
        false
    }

    /// Fetches one blob from one member, verifies and syncs it.
    pub async fn fetch(
        &self,
        cluster: &MemberContext,
        from: NodeId,
        digest: &Digest,
        size: u64,
    ) -> Result<(), ImageError> {
        let name = cluster.roster.get(from).map_or_else(|| from.to_string(), |member| member.name);
        let failed = |why: String| ImageError::Fetch { from: name.clone(), why };
        let request = Request::FetchBlob(digest.to_string());
        let (_send, mut receive) = cluster
            .mesh
            .open(from, Class::Bulk, &request)
            .await
            .map_err(|error: MeshError| failed(error.to_string()))?;
        let silent = || failed(format!("it said nothing for {} s", SILENCE.as_secs()));
        let answer = tokio::time::timeout(SILENCE, wire::read_frame::<Response>(&mut receive)).await;
        match answer.map_err(|_| silent())? {
            Ok(Response::Blob { size: has }) if has == size => {}
            Ok(Response::Refused(why)) => return Err(failed(why)),
            Ok(_) => return Err(failed("it holds another size".into())),
            Err(error) => return Err(failed(error.to_string())),
        }
        let (sender, writer) = self.writer(*digest, size);
        // What is missing at the end, for whatever reason, the writer finds out.
        while let Ok(Ok(Some(chunk))) =
            tokio::time::timeout(SILENCE, receive.read_chunk(256 << 10, true)).await
        {
            if !matches!(tokio::time::timeout(SILENCE, sender.send(chunk.bytes)).await, Ok(Ok(()))) {
                break;
            }
        }
        drop(sender);
        written(writer, size).await.map_err(failed)
    }

    /// Keeps the bytes of a blob that are sent to it, once all of them are there.
    pub(super) fn writer(&self, digest: Digest, size: u64) -> (mpsc::Sender<Bytes>, Writer) {
        let (sender, mut chunks) = mpsc::channel::<Bytes>(16);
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

    /// Sends a blob's bytes. One that turns out to be damaged is no copy any more.
    pub async fn send(&self, digest: &Digest, file: std::fs::File, to: &mut (impl AsyncWrite + Unpin)) {
        let (mut file, mut hasher) = (tokio::fs::File::from_std(file), Sha256::new());
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = file.read(&mut buffer).await {
            hasher.update(&buffer[..count]);
            if to.write_all(&buffer[..count]).await.is_err() {
                return;
            }
        }
        if Digest::from_bytes(hasher.finalize().into()) != *digest {
            let (store, digest) = (self.store.clone(), *digest);
            if let Ok(false) = clock::blocking(move || store.verify(&digest)).await {
                warn!(%digest, "a blob was damaged on this machine's disk: it is put aside");
            }
        }
    }

    /// Loads an archive as it comes, gives its images to a second machine, then records them.
    pub async fn load(
        &self,
        cluster: &Arc<MemberContext>,
        archive: impl BufRead + Send + 'static,
        name: Option<String>,
    ) -> Result<Vec<Object>, ImageError> {
        let store = self.store.clone();
        let refuses = |name: Option<&str>| match name {
            None => Some(ImageError::NoName.to_string()),
            Some(name) => named(name).err().map(|error| error.to_string()),
        };
        let loading = clock::blocking(move || store.load_if(archive, name.as_deref(), refuses));
        let loaded = loading.await.map_err(|error| ImageError::Archive(error.to_string()))?;
        let loaded = loaded.map_err(|error| ImageError::Archive(error.to_string()))?;
        let mut recorded = Vec::new();
        for image in loaded {
            let reference = named(image.name.as_deref().unwrap_or(""))?.to_string();
            recorded.push(keep_and_record(cluster, &reference, &image, false).await?);
        }
        Ok(recorded)
    }
}

type Writer = JoinHandle<Result<(), PutError>>;

/// The end of a writer to which nothing is sent any more.
pub(super) async fn written(writer: Writer, size: u64) -> Result<(), String> {
    let written = tokio::time::timeout(SILENCE + Duration::from_secs(size / SLOWEST_DISK), writer).await;
    let written = written.map_err(|_| "this machine's disk does not take it".to_string())?;
    written.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Gives an image that this machine has to a second one, then records it.
pub async fn keep_and_record(
    cluster: &MemberContext,
    reference: &str,
    image: &Loaded,
    is_built: bool,
) -> Result<Object, ImageError> {
    let holders = spread(cluster, &image.blobs, &[cluster.name().to_string()]).await;
    let live = cluster.roster.all().len().saturating_sub(cluster.suspects().len());
    if holders.len() < COPIES.min(live) {
        return Err(ImageError::OneCopy { reference: reference.into() });
    }
    record(cluster, reference, image, holders, is_built).await
}

fn holders(image: &Object) -> Vec<String> {
    image.list("/status/holders").iter().filter_map(|holder| holder.as_str().map(String::from)).collect()
}

/// Asks machines, in the order of a rendezvous hash, to keep the blobs until there are enough copies. Answers who holds them.
pub(super) async fn spread(cluster: &MemberContext, blobs: &[(Digest, u64)], have: &[String]) -> Vec<String> {
    let suspects = cluster.suspects();
    let key = blobs.first().map(|(digest, _)| digest.hex()).unwrap_or_default();
    let mut candidates: Vec<_> = cluster
        .roster
        .all()
        .into_iter()
        .filter(|member| !have.contains(&member.name) && !suspects.contains(&member.node_id()))
        .collect();
    candidates.sort_by_key(|member| Sha256::digest(format!("{}{key}", member.name)).to_vec());
    let mut holders = have.to_vec();
    for member in candidates {
        if holders.len() >= COPIES {
            break;
        }
        if keep(cluster, member.node_id(), blobs).await.is_ok() {
            holders.push(member.name);
        }
    }
    holders
}

/// Which live holders have the blobs, and which say that they have not: a damaged blob is no copy. Who does not answer is `silent`
/// from then on and taken at its word.
async fn call_holders(
    cluster: &MemberContext,
    image: &Object,
    blobs: &[(Digest, u64)],
    silent: &mut BTreeSet<NodeId>,
) -> (Vec<String>, Vec<String>) {
    let suspects = cluster.suspects();
    let members = holders(image).into_iter().filter_map(|name| cluster.roster.by_name(&name));
    let (mut having, mut lacking) = (Vec::new(), Vec::new());
    for member in members.filter(|member| !suspects.contains(&member.node_id())) {
        let id = member.node_id();
        let has_all = if id == cluster.me() {
            blobs.iter().all(|(digest, _)| cluster.images.store.has(digest))
        } else if silent.contains(&id) {
            true
        } else {
            let digests = blobs.iter().map(|(digest, _)| digest.to_string()).collect();
            match cluster.mesh.request(id, Request::HaveBlobs(digests)).await {
                Ok(Response::Blobs(has)) => !has.contains(&false),
                _ => silent.insert(id),
            }
        };
        if has_all { having.push(member.name) } else { lacking.push(member.name) }
    }
    (having, lacking)
}

async fn keep(cluster: &MemberContext, member: NodeId, blobs: &[(Digest, u64)]) -> Result<(), MeshError> {
    for (digest, size) in blobs {
        let request = Request::KeepBlob { digest: digest.to_string(), size: *size, from: cluster.me().0 };
        let time = SILENCE + Duration::from_secs(size / SLOWEST);
        let kept = tokio::time::timeout(time, cluster.mesh.request_bulk(member, request)).await;
        let late = || MeshError::Broken { name: member.to_string(), why: "it takes too long".into() };
        match kept.map_err(|_| late())?? {
            Response::Done => {}
            other => return Err(MeshError::Broken { name: member.to_string(), why: format!("{other:?}") }),
        }
    }
    Ok(())
}

async fn record(
    cluster: &MemberContext,
    reference: &str,
    image: &Loaded,
    holders: Vec<String>,
    is_built: bool,
) -> Result<Object, ImageError> {
    let [name, _] = object_names(reference);
    let key = keys::object(images(), "", &name);
    let size: u64 = image.blobs.iter().map(|(_, size)| size).sum();
    let blobs: Vec<Value> = image
        .blobs
        .iter()
        .map(|(digest, size)| json!({"digest": digest.to_string(), "size": size}))
        .collect();
    let mut object = Object(json!({
        "apiVersion": images().api_version(), "kind": "Image",
        "metadata": {"name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::wall())},
        "spec": {"reference": reference, "digest": image.manifest.to_string(), "size": size, "blobs": blobs},
        "status": {"holders": holders},
    }));
    if let Some(index) = &image.index {
        object.0["spec"]["index"] = json!(index.to_string());
    }
    if is_built {
        object.0["spec"]["built"] = json!(true);
    }
    // The last load of a name wins, as with a tag.
    cluster.store.transact(TransactionBuilder::new().put(&key, object.to_vec()).build(), None).await?;
    Ok(object)
}

/// Records an image under a further name.
pub async fn tag(cluster: &MemberContext, image: &Object, reference: &str) -> Result<Object, ImageError> {
    let [name, _] = object_names(reference);
    let key = keys::object(images(), "", &name);
    let mut tagged = image.clone().without_resource_version();
    tagged.0["metadata"] = json!({
        "name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::wall()),
    });
    tagged.set(&["spec", "reference"], json!(reference));
    cluster.store.transact(TransactionBuilder::new().put(&key, tagged.to_vec()).build(), None).await?;
    Ok(tagged)
}

/// Keeps two live copies of every image: called by the leader when machines die or come. False if a copy is still missing that
/// could be made.
pub async fn repair(cluster: &Arc<MemberContext>) -> bool {
    let (mut whole, mut silent) = (true, BTreeSet::new());
    let view = cluster.store.view();
    let suspects = cluster.suspects();
    for entry in view.prefix(keys::prefix(images(), None).as_bytes(), None) {
        let Ok(image) = decode_object(entry) else { continue };
        let Ok(blobs) = blobs_of(&image) else { continue };
        let (live, lacking) = call_holders(cluster, &image, &blobs, &mut silent).await;
        let members =
            cluster.roster.all().into_iter().filter(|member| !suspects.contains(&member.node_id())).count();
        let wanted = COPIES.min(members);
        if live.len() >= wanted || (live.is_empty() && lacking.is_empty()) {
            continue;
        }
        // This machine fetches what it lacks first: the others are sent copies from here.
        if cluster.images.bring(cluster, &image, &blobs).await.is_err() {
            whole = false;
            continue;
        }
        let mut have = live.clone();
        if !have.iter().any(|name| name == cluster.name()) {
            have.push(cluster.name().to_string());
        }
        let now = spread(cluster, &blobs, &have).await;
        whole &= now.len() >= wanted;
        let mut new = image.clone().without_resource_version();
        let kept: Vec<String> = holders(&image)
            .into_iter()
            .filter(|name| !now.contains(name) && !lacking.contains(name))
            .filter(|name| cluster.roster.by_name(name).is_some())
            .collect();
        new.set(&["status", "holders"], json!(now.into_iter().chain(kept).collect::<Vec<_>>()));
        let key = String::from_utf8_lossy(entry.key()).into_owned();
        let plan =
            TransactionBuilder::new().expect_revision(&key, entry.mod_revision().0).put(&key, new.to_vec());
        whole &= cluster.store.transact(plan.build(), None).await.is_ok();
    }
    whole
}
