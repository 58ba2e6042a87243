//! COPY, ADD and WORKDIR, whose layers are built without a container. Symlinks in the destination are
//! resolved within the image.

mod rights;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::json;

use super::sources::{self, Tree};
use super::{Build, Draft, StepError, StepResult, expanded_flag, expanded_switch, git, node_in};
use crate::dockerfile::ignore::{Ignore, normalize_path};
use crate::dockerfile::words::Scope;
use crate::dockerfile::{Instruction, heredoc_delimiter};
use crate::layer::pack::{Entries, Entry};
use crate::layer::view::Node;
use crate::store::StagedTree;
use crate::{Digest, files, layer};

/// One source of a COPY or ADD.
#[derive(Serialize)]
struct CopySource {
    /// Its path relative to the destination directory.
    name: PathBuf,
    keeps_owners: bool,
    /// Whether to extract it if it is an archive.
    unpacks: bool,
    sum: Digest,
    #[serde(skip)]
    tree: Tree,
}

impl Build<'_> {
    pub(super) fn copy(
        &self,
        draft: &Draft,
        step: &Instruction,
        scope: &Scope,
    ) -> Result<StepResult, StepError> {
        let words = scope.expand_list(&step.arguments)?;
        let Some((to, sources @ [_, ..])) = words.split_last() else {
            return Err(format!("expected {} SOURCE… DESTINATION", step.keyword).into());
        };

        let scratch = self.store.scratch()?;
        let items = self.copy_sources(step, scope, sources, &scratch)?;

        let is_directory = to == "."
            || to.ends_with('/')
            || to.ends_with("/.")
            || expanded_switch(step, scope, "parents")? == Some(true);
        let to = draft.absolute_path(to);
        let chown = expanded_flag(step, scope, "chown")?;
        let chmod = expanded_flag(step, scope, "chmod")?;

        self.cached_or_run(draft, json!(["COPY", items, to, is_directory, chown, chmod]), || {
            let mut builder = self.layer_builder(draft, chown.as_deref(), chmod.as_deref())?;
            let is_directory =
                is_directory || builder.root.resolve(&to)?.1.is_some_and(|node| node.stat.is_dir());

            // The layer refers to the extracted files, so their directories must live until it is written.
            let mut unpacked_directories = Vec::new();
            for item in &items {
                let top = &item.tree[0].1;
                if item.unpacks
                    && let Some(archive) = top.open().ok().and_then(open_archive)
                {
                    let directory = self.store.scratch()?;
                    layer::unpack(archive, &directory.0, &[])
                        .map_err(|error| format!("{}: {error}", item.name.display()))?;
                    let tree = sources::tree(node_in(&directory, "")?, &Ignore::default())?;
                    builder.add_tree(&tree, &to, true)?;
                    unpacked_directories.push(directory);
                } else if is_directory || top.stat.is_dir() {
                    builder.add_tree(&item.tree, &to.join(&item.name), item.keeps_owners)?;
                } else if items.len() == 1 {
                    builder.add_tree(&item.tree, &to, item.keeps_owners)?;
                } else {
                    return Err(format!(
                        "with multiple source files, the destination must be a directory: use {}/",
                        to.display()
                    )
                    .into());
                }
            }

            Ok(self.store.put_layer(&builder.entries)?)
        })
    }

    /// Creates the working directory if it is missing, owned by the current `USER`.
    pub(super) fn make_workdir(&self, draft: &Draft) -> Result<StepResult, StepError> {
        let path = draft.absolute_path("");
        let user = draft.text_setting("User");
        self.cached_or_run(draft, json!(["WORKDIR", path, user]), || {
            let mut builder = self.layer_builder(draft, Some(user), None)?;
            builder.ensure_directory(&path)?;
            Ok(self.store.put_layer(&builder.entries)?)
        })
    }

    /// Heredocs and downloads become files in `scratch`.
    fn copy_sources(
        &self,
        step: &Instruction,
        scope: &Scope,
        sources: &[String],
        scratch: &StagedTree,
    ) -> Result<Vec<CopySource>, StepError> {
        let from = expanded_flag(step, scope, "from")?;
        let is_add = step.keyword == "ADD";
        let unpacks = expanded_switch(step, scope, "unpack")?;
        let has_parents = expanded_switch(step, scope, "parents")? == Some(true);
        let checksum = expanded_flag(step, scope, "checksum")?;

        let patterns =
            step.flag("exclude").map(|pattern| scope.expand_word(pattern)).collect::<Result<Vec<_>, _>>()?;
        let exclusions = Ignore::parse(&patterns.join("\n"))?;

        let item = |name: &Path, node, unpacks| -> io::Result<CopySource> {
            let tree = sources::tree(node, &exclusions)?;
            let keeps_owners = self.keeps_owners(from.as_deref());
            Ok(CopySource {
                name: normalize_path(name),
                keeps_owners,
                unpacks,
                sum: self.digest_of_tree(&tree, keeps_owners)?,
                tree,
            })
        };

        let root = self.files_from(from.as_deref())?;
        let mut heredocs = step.heredocs.iter();
        let mut items = Vec::new();
        for (number, source) in sources.iter().enumerate() {
            let scratch_name = number.to_string();
            if let Some(heredoc) = heredoc_delimiter(source).and_then(|_| heredocs.next()) {
                let text =
                    if heredoc.expands { scope.expand_heredoc(&heredoc.body)? } else { heredoc.body.clone() };
                if let Some(expected) = &checksum {
                    verify_checksum(&heredoc.name, text.as_bytes(), expected)?;
                }

                files::replace(&scratch.0.join(&scratch_name), text.as_bytes(), 0o644)?;
                items.push(item(heredoc.name.as_ref(), node_in(scratch, &scratch_name)?, false)?);
            } else if let Some(repository) = git::source(step, scope, source)? {
                let checkout = self.checkout(&repository, checksum.clone())?;
                let mut item = item(Path::new(""), checkout.files, false)?;

                // Every fetch writes other bytes to `.git`.
                if repository.keeps_git_directory {
                    item.sum =
                        Digest::of(json!([repository, checkout.commit, patterns]).to_string().as_bytes());
                }
                items.push(item);
            } else if is_add && source.contains("://") {
                let name = self.download(source, checksum.as_deref(), &scratch.0.join(&scratch_name))?;
                items.push(item(name.as_ref(), node_in(scratch, &scratch_name)?, unpacks == Some(true))?);
            } else {
                // With `--parents`, the preserved part of the path starts after `/./`.
                let skipped_components = source
                    .split_once("/./")
                    .map_or(0, |(before, _)| normalize_path(before.as_ref()).iter().count());
                for (path, node) in sources::find(&root, source, from.as_deref())? {
                    if let Some(expected) = &checksum {
                        if !node.stat.is_file() {
                            return Err(format!("--checksum cannot verify {source}: name a file").into());
                        }
                        verify_checksum(&path.to_string_lossy(), node.open()?, expected)?;
                    }

                    let name: PathBuf = if has_parents {
                        path.iter().skip(skipped_components).collect()
                    } else if node.stat.is_dir() {
                        PathBuf::new()
                    } else {
                        path.file_name().unwrap_or_default().into()
                    };

                    if !exclusions.excludes(&name) {
                        items.push(item(&name, node, is_add && unpacks != Some(false))?);
                    }
                }
            }
        }

        Ok(items)
    }

    /// Downloads `url` to `to` and verifies the checksum. Returns the file name from the URL.
    fn download<'u>(&self, url: &'u str, checksum: Option<&str>, to: &Path) -> Result<&'u str, StepError> {
        let path = url.split(['?', '#']).next().unwrap_or(url);
        if !url.starts_with("http") || path.ends_with(".git") {
            let message =
                "unsupported URL: use HTTP or HTTPS, or URL.git#REFERENCE:DIRECTORY for a Git repository";
            return Err(StepError::Invalid(message.into()));
        }

        files::replace(to, b"", 0o600)?;
        self.host.download(url, &mut File::create(to)?).map_err(|error| format!("{url}: {error}"))?;

        if let Some(expected) = checksum {
            verify_checksum(url, File::open(to)?, expected)?;
        }

        Ok(path.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("download"))
    }

    fn layer_builder<'a>(
        &self,
        draft: &Draft,
        chown: Option<&str>,
        chmod: Option<&'a str>,
    ) -> Result<LayerBuilder<'a>, StepError> {
        let root = self.root_of(draft)?;
        let owner =
            chown.filter(|owner| !owner.is_empty()).map(|owner| rights::owner(&root, owner)).transpose()?;
        Ok(LayerBuilder {
            root,
            owner,
            chmod,
            mtime: self.host.now().as_second().cast_unsigned(),
            entries: Entries::new(),
        })
    }
}

/// A new layer being assembled on top of an image's files.
struct LayerBuilder<'a> {
    root: Node,
    owner: Option<(u32, u32)>,
    chmod: Option<&'a str>,
    mtime: u64,
    entries: Entries,
}

impl LayerBuilder<'_> {
    /// Resolves a directory path, creating missing directories.
    fn ensure_directory(&mut self, path: &Path) -> Result<PathBuf, StepError> {
        let (resolved, existing) = self.root.resolve(path)?;
        if !existing.is_some_and(|node| node.stat.is_dir()) {
            self.add_ancestors(&resolved)?;
        }
        Ok(resolved)
    }

    /// Adds a directory and its ancestors to the layer. Those that exist in the image keep their metadata.
    fn add_ancestors(&mut self, resolved: &Path) -> Result<(), StepError> {
        for path in resolved.ancestors().filter(|path| path.parent().is_some()) {
            if self.entries.contains_key(path) {
                break;
            }

            let entry = match self.root.resolve(path)?.1 {
                None => Entry::Directory { owner: self.owner.unwrap_or_default(), mtime: self.mtime },
                Some(node) if node.stat.is_dir() => Entry::of(node),
                Some(_) => {
                    return Err(format!("/{} is a file in the image, not a directory", path.display()).into());
                }
            };

            self.entries.insert(path.into(), entry);
        }

        Ok(())
    }

    /// Copies a file to `to`, or a directory's contents into `to`.
    fn add_tree(&mut self, tree: &Tree, to: &Path, keeps_owners: bool) -> Result<(), StepError> {
        let top = &tree[0].1;
        let top_path = Path::new("");

        if !top.stat.is_dir() {
            let (resolved, existing) = self.root.resolve(to)?;
            return self.add_node(top, resolved, existing.as_ref(), keeps_owners);
        }

        // Maps each source directory to its resolved path in the image and the existing entry at that path.
        let resolved = self.ensure_directory(to)?;
        let mut destinations = BTreeMap::from([(top_path, self.root.resolve(&resolved)?)]);
        for (path, node) in &tree[1..] {
            let (parent, parent_node) = &destinations[path.parent().unwrap_or(top_path)];
            let mut destination = (
                parent.join(node.name()),
                parent_node.as_ref().map_or(Ok(None), |parent_node| parent_node.child(node.name()))?,
            );

            if node.stat.is_dir() {
                if destination.1.as_ref().is_some_and(|existing| existing.stat.is_symlink()) {
                    destination = self.root.resolve(&destination.0)?;
                }
                destinations.insert(path, destination.clone());
            }

            self.add_node(node, destination.0, destination.1.as_ref(), keeps_owners)?;
        }

        Ok(())
    }

    fn add_node(
        &mut self,
        node: &Node,
        resolved: PathBuf,
        existing: Option<&Node>,
        keeps_owners: bool,
    ) -> Result<(), StepError> {
        let stat = &node.stat;
        if !stat.is_dir() && existing.is_some_and(|existing| existing.stat.is_dir()) {
            return Err(format!(
                "/{} is a directory in the image and cannot be replaced with a file",
                resolved.display()
            )
            .into());
        }

        let Some(parent) = resolved.parent() else { return Ok(()) };
        self.add_ancestors(parent)?;

        let mode = match self.chmod {
            Some(text) if !stat.is_symlink() => rights::mode(text, stat.mode())
                .ok_or(format!("invalid --chmod={text}: use a mode such as 755, +x or u=rwX,go=rX"))?,
            _ => stat.mode() & 0o7777,
        };

        let owner = self.owner.or(keeps_owners.then(|| (stat.uid(), stat.gid()))).unwrap_or_default();
        self.entries.insert(resolved, Entry::Copy { node: node.clone(), mode, owner });
        Ok(())
    }
}

/// Returns the decompressed stream if the file is a tar archive. Detection uses the contents, not the name.
pub(crate) fn open_archive(file: File) -> Option<impl Read> {
    let mut file = BufReader::new(file);
    let plain: Box<dyn Read> = match file.fill_buf().ok()? {
        [b'B', b'Z', b'h', ..] => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => Box::new(lzma_rust2::XzReader::new(file, true)),
        _ => layer::decompress(file).ok()?,
    };

    portable::archive::if_tar(plain)
}

fn verify_checksum(source: &str, content: impl Read, expected: &str) -> Result<(), StepError> {
    let expected: Digest = expected.parse().map_err(|error| format!("--checksum: {error}"))?;
    let actual = Digest::of_reader(content)?;

    if actual != expected {
        return Err(format!("checksum mismatch for {source}: got {actual}, expected {expected}").into());
    }

    Ok(())
}
