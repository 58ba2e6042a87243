//! Translates a RUN instruction into a container's command, environment and mounts. Bind mounts are copies,
//! so writes to them are discarded. Secrets are not part of the cache key.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::skein_v1::BuildPlatform;
use serde_json::{Value, json};

use super::sources::{self, Tree};
use super::{Build, Draft, StepError, StepResult, expanded_flag, stages};
use crate::dockerfile::Instruction;
use crate::dockerfile::ignore::Ignore;
use crate::dockerfile::words::{self, Scope, Variables};
use crate::layer::pack::{self, Entry};
use crate::layer::view::Node;
use crate::{Digest, files, layer};

/// The mount point for a heredoc that starts with a shebang.
const SCRIPT_PATH: &str = "/dev/heredoc";

/// A container to run. The user and working directory come from its image.
pub struct Run {
    pub image: Digest,
    pub command: Vec<String>,
    pub env: Variables,
    pub mounts: Vec<Mount>,
    pub network: Network,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// That of the build.
    Default,
    None,
    Host,
}

/// The files that a cache mount starts with.
pub struct Seed {
    /// A directory that may be moved away.
    pub copy: PathBuf,
    pub digest: Digest,
}

pub struct Mount {
    pub source: Source,
    pub target: PathBuf,
    pub read_only: bool,
}

pub enum Source {
    Path(PathBuf),
    /// A directory that persists across builds.
    Cache {
        id: String,
        is_shared: bool,
        mode: u32,
        owner: (u32, u32),
        seed: Option<Seed>,
    },
    /// A socket that leads to one of the client's SSH agents.
    Ssh {
        id: String,
        mode: u32,
        owner: (u32, u32),
    },
    /// A file that is never written to disk.
    Secret {
        bytes: Vec<u8>,
        mode: u32,
        owner: (u32, u32),
    },
    Memory {
        size: Option<u64>,
    },
}

/// The parsed `--mount` flags of a step.
#[derive(Default)]
struct Mounts {
    all: Vec<Mount>,
    copies: Vec<BindCopy>,
    env: Variables,
    /// Inputs to the step's cache key.
    inputs: Vec<Value>,
}

/// The copy of a mount's source, which is made only if the step is not cached.
struct BindCopy {
    tree: Tree,
    to: PathBuf,
    keeps_owners: bool,
}

/// Fails unless this node's CPU runs programs of the platform.
pub(super) fn check_platform(platform: &BuildPlatform) -> Result<(), String> {
    if !platform.is_foreign() || (api::ARCHITECTURE == "amd64" && platform.architecture == "386") {
        return Ok(());
    }

    Err(format!(
        "cannot RUN a command for {platform}, because this node is {} and skein does not emulate: cross-compile in a stage \
         with FROM --platform=$BUILDPLATFORM and COPY the result, or build on a node of that platform",
        BuildPlatform::default()
    ))
}

impl Build<'_> {
    pub(super) fn run(
        &self,
        draft: &Draft,
        step: &Instruction,
        scope: &Scope,
    ) -> Result<StepResult, StepError> {
        check_platform(&draft.platform)?;

        let scratch = self.store.scratch()?;
        let mut mounts = Mounts::default();
        for (number, text) in step.flag("mount").enumerate() {
            let options = MountOptions::parse(&scope.expand_word(text)?)?;
            self.add_mount(draft, &options, scratch.0.join(number.to_string()), &mut mounts)?;
        }

        let network = self.network(expanded_flag(step, scope, "network")?.as_deref())?;

        // If a heredoc is the only word, its body is the command.
        let command = match (&step.heredocs[..], words::split(&step.arguments, step.escape).len()) {
            ([script], 1) if script.body.starts_with("#!") => {
                let path = scratch.0.join("script");
                files::replace(&path, script.body.as_bytes(), 0o755)?;
                mounts.all.push(Mount {
                    source: Source::Path(path),
                    target: SCRIPT_PATH.into(),
                    read_only: true,
                });
                mounts.inputs.push(json!(script.body));
                vec![SCRIPT_PATH.into()]
            }
            ([script], 1) => draft.command(&script.body),
            _ => draft.command(&step.with_heredocs()),
        };

        if network == Network::Host {
            mounts.inputs.push(json!("host network"));
        }

        let inputs = json!([
            "RUN",
            command,
            scope.variables,
            draft.text_setting("User"),
            draft.absolute_path(""),
            mounts.inputs,
            network != Network::None
        ]);

        self.cached_or_run(draft, inputs, || {
            for BindCopy { tree, to, keeps_owners } in mounts.copies {
                copy(tree, &to, keeps_owners)?;
            }

            let proxies =
                self.options.args.clone().into_iter().filter(|(name, _)| stages::is_proxy_variable(name));
            let env = proxies.chain(scope.variables.clone()).chain(mounts.env).collect();
            let image = draft.write_to_store(self.store)?.manifest;

            Ok(self.host.run(Run { image, command, env, mounts: mounts.all, network })?)
        })
    }

    fn network(&self, flag: Option<&str>) -> Result<Network, String> {
        match flag {
            None | Some("default") => Ok(Network::Default),
            Some("none") => Ok(Network::None),
            Some("host") if self.options.allows_host_network => Ok(Network::Host),
            Some("host") => Err("--network=host must be allowed: build with --allow network.host".into()),
            Some(other) => Err(format!(
                "--network={other} is not allowed in a Dockerfile: use 'skein build --network={other}'"
            )),
        }
    }

    /// The file or directory that `from` and `source` name.
    fn mount_source(&self, options: &MountOptions) -> Result<Node, StepError> {
        let from = options.get("from");
        let path = options.get("source").unwrap_or("/");

        let last_match = sources::find(&self.files_from(from)?, path, from)?.pop();
        // A pattern also matches a dangling link, which the mount would resolve among the node's files.
        let last_match = last_match.filter(|(_, node)| !node.stat.is_symlink());
        let (_, node) = last_match.ok_or(format!("mount source {path} not found"))?;

        Ok(node)
    }

    /// Makes the step depend on a mount's source, and plans its copy. Returns the digest of the files.
    fn add_copy(
        &self,
        options: &MountOptions,
        source: Node,
        to: &Path,
        mounts: &mut Mounts,
    ) -> io::Result<Digest> {
        let tree = sources::tree(source, &Ignore::default())?;
        let keeps_owners = self.keeps_owners(options.get("from"));
        let digest = self.digest_of_tree(&tree, keeps_owners)?;

        mounts.inputs.push(json!(digest));
        mounts.copies.push(BindCopy { tree, to: to.into(), keeps_owners });
        Ok(digest)
    }

    fn cache_source(
        &self,
        options: &MountOptions,
        target: Option<&Path>,
        scratch_path: PathBuf,
        mounts: &mut Mounts,
    ) -> Result<Source, StepError> {
        let mut seed = None;
        let mut mode = 0o755;
        let mut owner = (0, 0);

        if let from @ Some(_) = options.get("from") {
            let directory = self.mount_source(options)?;
            if !directory.stat.is_dir() {
                return Err(StepError::Invalid(
                    "the source of a cache mount must be a directory: use type=bind for a file".into(),
                ));
            }

            mode = directory.stat.mode() & 0o7777;
            if self.keeps_owners(from) {
                owner = (directory.stat.uid(), directory.stat.gid());
            }

            let digest = self.add_copy(options, directory, &scratch_path, mounts)?;
            seed = Some(Seed { copy: scratch_path, digest });
        }

        let id = options.get("id").map(Path::new).or(target);
        Ok(Source::Cache {
            id: id.map(|id| id.display().to_string()).unwrap_or_default(),
            is_shared: options.get("sharing").is_none_or(|sharing| sharing == "shared"),
            mode: options.number("mode", 8, mode)?,
            owner: (options.number("uid", 10, owner.0)?, options.number("gid", 10, owner.1)?),
            seed,
        })
    }

    /// Adds one `--mount` to `mounts`. `scratch_path` is unused and reserved for this mount.
    fn add_mount(
        &self,
        draft: &Draft,
        options: &MountOptions,
        scratch_path: PathBuf,
        mounts: &mut Mounts,
    ) -> Result<(), StepError> {
        mounts.inputs.push(json!(options.0));

        let kind = options.get("type").unwrap_or("bind");
        let mut target = options.get("target").map(|target| draft.absolute_path(target));
        let owner = (options.number("uid", 10, 0)?, options.number("gid", 10, 0)?);

        let source = match kind {
            "bind" => {
                self.add_copy(options, self.mount_source(options)?, &scratch_path, mounts)?;
                Source::Path(scratch_path)
            }
            "cache" => self.cache_source(options, target.as_deref(), scratch_path, mounts)?,
            "ssh" => {
                let id = options.get("id").unwrap_or("default");
                if !self.options.ssh_agents.iter().any(|agent| agent == id) {
                    if options.is_set("required") {
                        return Err(format!("the SSH agent {id} is required: pass it with --ssh {id}").into());
                    }
                    return Ok(());
                }

                let number =
                    mounts.all.iter().filter(|mount| matches!(mount.source, Source::Ssh { .. })).count();
                let path = target.get_or_insert(format!("/run/buildkit/ssh_agent.{number}").into());
                mounts.env.entry("SSH_AUTH_SOCK".into()).or_insert(path.display().to_string());
                mounts.inputs.push(json!("given"));

                Source::Ssh { id: id.into(), mode: options.number("mode", 8, 0o600)?, owner }
            }
            "tmpfs" => Source::Memory {
                size: options
                    .get("size")
                    .map(|text| {
                        parse_size(text).ok_or(format!("invalid size={text}: use a size such as 64m"))
                    })
                    .transpose()?,
            },
            "secret" => {
                let name_option = options
                    .get("id")
                    .or(options.get("source"))
                    .or(options.get("target").and_then(|path| path.rsplit('/').next()));
                let id = name_option.ok_or("a secret mount requires id=NAME".to_string())?;

                let bytes = match self.options.secrets.get(id) {
                    Some(bytes) => bytes.clone(),
                    None if options.is_set("required") => {
                        return Err(format!(
                            "the secret {id} is required: pass it with --secret id={id},src=FILE"
                        )
                        .into());
                    }
                    None => return Ok(()),
                };

                // A result that was cached without the secret must not be reused.
                mounts.inputs.push(json!("given"));

                if let Some(name) = options.get("env") {
                    mounts.env.insert(name.into(), String::from_utf8_lossy(&bytes).into());
                    if target.is_none() {
                        return Ok(());
                    }
                }

                target.get_or_insert(Path::new("/run/secrets").join(id));
                Source::Secret { bytes, mode: options.number("mode", 8, 0o400)?, owner }
            }
            _ => {
                return Err(
                    format!("unsupported mount type {kind}: use bind, cache, secret, ssh or tmpfs").into()
                );
            }
        };

        let read_only = options.is_set("ro")
            || kind == "secret"
            || kind == "bind" && !options.is_set("rw") && options.get("ro").is_none();
        mounts.all.push(Mount {
            source,
            target: target.ok_or("a mount requires target=PATH".to_string())?,
            read_only,
        });

        Ok(())
    }
}

/// `type=cache,target=/x,ro`
struct MountOptions(Variables);

impl MountOptions {
    fn parse(text: &str) -> Result<MountOptions, String> {
        let mut options = Variables::new();
        for part in text.split(',') {
            let (name, value) = part.split_once('=').unwrap_or((part, "true"));
            let name = match name {
                "target" | "dst" | "destination" => "target",
                "source" | "src" => "source",
                "ro" | "readonly" => "ro",
                "rw" | "readwrite" => "rw",
                "type" | "from" | "id" | "sharing" | "mode" | "uid" | "gid" | "size" | "required" | "env"
                | "z" | "Z" => name,
                _ => return Err(format!("--mount has no option {name:?}")),
            };
            options.insert(name.into(), value.into());
        }

        Ok(MountOptions(options))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| super::parse_switch(value) != Some(false))
    }

    fn number(&self, name: &str, radix: u32, default: u32) -> Result<u32, String> {
        self.get(name).map_or(Ok(default), |text| {
            u32::from_str_radix(text, radix).map_err(|_| format!("invalid {name}={text}: expected a number"))
        })
    }
}

fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    // The unit's position in this string is its power of 1024.
    let power = "bkmg".find(unit.chars().next().unwrap_or('b').to_ascii_lowercase())?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

/// Copies through a tar archive, so that the files are the same as COPY would produce.
fn copy(tree: Tree, to: &Path, keeps_owners: bool) -> io::Result<()> {
    let name = Path::new(to.file_name().unwrap_or_default());
    let archive = to.with_extension("tar");

    let entries = tree.into_iter().map(|(path, node)| {
        let entry = if keeps_owners {
            Entry::of(node)
        } else {
            Entry::Copy { mode: node.stat.mode() & 0o7777, owner: (0, 0), node }
        };
        (name.iter().chain(&path).collect(), entry)
    });

    pack::write(&entries.collect(), BufWriter::new(File::create(&archive)?))?.flush()?;
    layer::unpack(BufReader::new(File::open(&archive)?), to.parent().unwrap_or(to), &[])
        .map_err(io::Error::other)?;

    files::remove_file(&archive)
}
