//! Mounts the files of an image as a read-only volume. A pod's record names each such image, which keeps it from
//! garbage collection until the pod is released. All calls block.

use std::io;
use std::path::{Path, PathBuf};

use images::{Digest, files, open_in_root};
use nix::fcntl::OFlag;

use super::pod::Pod;
use super::volumes::is_mount_point;
use super::{Inner, mounts};
use crate::ids::VolumeName;
use crate::paths::ContainerPaths;
use crate::spec::{ContainerSpec, MountSource};

/// Adds the images of a container's volumes to its pod's record.
pub(super) fn record(pod: &Pod, container: &ContainerSpec) -> io::Result<()> {
    pod.update_spec(|spec| {
        for mount in &container.mounts {
            if let MountSource::Image { name, image } = &mount.source {
                spec.volume_images.insert(name.clone(), *image);
            }
        }
    })
}

/// Mounts an image in the directory of an attempt, unless it is mounted there already.
pub(super) fn mount(
    inner: &Inner,
    container: &ContainerPaths,
    name: &VolumeName,
    image: &Digest,
) -> io::Result<PathBuf> {
    let directory = container.image_volume(name);
    let [root, bottom, top] = ["root", "bottom", "top"].map(|part| directory.join(part));
    files::create_private_dir(&directory)?;
    if root.exists() && is_mount_point(&root)? {
        return Ok(root);
    }

    for directory in [&root, &bottom, &top] {
        files::create_public_dir(directory)?;
    }

    // Such an overlay needs two layers, and its root has the mode of the top one.
    let (image_layers, _) = inner.images.unpacked(image).map_err(io::Error::other)?;
    let layers = [vec![bottom], image_layers, vec![top]].concat();

    mounts::read_only_overlay(&layers, &root)?;
    Ok(root)
}

/// A missing subPath is created in other volumes, which is not possible here.
pub(super) fn check_sub_path(root: &Path, sub_path: &str) -> io::Result<()> {
    match open_in_root(&mounts::open_path(root)?, Path::new(sub_path), OFlag::O_PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io::Error::other("the image has no such path"))
        }
        result => result.map(drop),
    }
}
