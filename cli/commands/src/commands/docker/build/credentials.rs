//! Warns if a build's contexts contain the user's kubeconfig, which `COPY .` would put into the image.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use api::skein_v1::BuildOptions;
use portable::archive::Listing;

use super::remote::Contexts;
use crate::client::{Client, kubeconfig};
use crate::output;

const KUBECONFIG: &str = "your kubeconfig";

/// For a build through a kubeconfig, which sends these `files`.
pub fn check_upload(client: &Client, files: &Listing) {
    let Some(kubeconfig) = client.context() else { return };

    warn_if_listed(files, &kubeconfig.paths, KUBECONFIG);
    warn_if_listed(files, &kubeconfig.key_files, "a key or token of your kubeconfig");
}

/// For a build on this node. It uses no kubeconfig, but its user may have one for kubectl.
pub fn check_in_place(options: &BuildOptions) {
    let contexts = Contexts::take_from(&mut options.clone());

    // Listing a large context is slow, and rarely needed.
    let mut paths = kubeconfig::default_paths();
    paths.retain(|path| contexts.enclose(path));
    if paths.is_empty() {
        return;
    }

    // The build itself reports a context that it cannot read.
    if let Ok(files) = contexts.list(&options.ignore) {
        warn_if_listed(&files, &paths, KUBECONFIG);
    }
}

fn warn_if_listed(files: &Listing, paths: &[PathBuf], description: &str) {
    let found: BTreeSet<&Path> = paths.iter().filter_map(|path| files.find(path)).collect();

    for path in found {
        output::warn(&format!(
            "the build context contains {description}, {}, which COPY can put into the image: move it out of the context, or add it to .dockerignore",
            path.display()
        ));
    }
}
