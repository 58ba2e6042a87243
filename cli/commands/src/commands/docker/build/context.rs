//! Turns a build context into a local directory: a path, a Git repository, or an archive or Dockerfile from a file, a
//! URL or standard input.

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::commands::CommandError;
use crate::platform;

pub struct Context {
    pub directory: PathBuf,
    /// The source was a Dockerfile, which is now this file. The directory is empty.
    pub dockerfile: Option<PathBuf>,
    /// Holds a context that was fetched or unpacked.
    temporary: Option<TempDir>,
}

/// `URL[#[REFERENCE][:DIRECTORY]]`, if the URL is a Git repository's.
pub(super) fn git_parts(text: &str) -> Option<(String, &str, &str)> {
    let (url, fragment) = text.split_once('#').unwrap_or((text, ""));
    let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));

    let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| url.starts_with(prefix));
    let is_git_url = starts_with_any(&["git://", "git@", "ssh://"])
        || (starts_with_any(&["http://", "https://", "file://"])
            && url.trim_end_matches('/').ends_with(".git"));
    let url = if is_git_url {
        url.into()
    } else if starts_with_any(&["github.com/"]) && !Path::new(text).exists() {
        format!("https://{url}")
    } else {
        return None;
    };

    Some((url, if reference.is_empty() { "HEAD" } else { reference }, directory))
}

/// Runs Git through `command`, and returns its output.
pub(super) fn run_git(
    mut command: Command,
    directory: &Path,
    arguments: &[&str],
) -> Result<String, CommandError> {
    command.arg("-C").arg(directory).args(arguments).env_remove("GIT_DIR").env_remove("GIT_WORK_TREE");

    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        Ok(output) => Err(CommandError::Failed(format!(
            "git {}: {}",
            arguments[0],
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
        Err(error) => Err(CommandError::Failed(format!(
            "a Git context needs the program git: {} ({error})",
            portable::packages::Package::Named("git").advice()
        ))),
    }
}

/// Checks out one commit with its submodules.
pub(super) fn clone(
    url: &str,
    reference: &str,
    git: impl Fn(&[&str]) -> Result<String, CommandError>,
) -> Result<(), CommandError> {
    git(&["init", "-q"])?;
    git(&["remote", "add", "--", "origin", url])?;

    // Some servers cannot send a single commit.
    git(&["fetch", "-q", "--depth=1", "--", "origin", reference])
        .or_else(|_| git(&["fetch", "-q", "--", "origin", reference]))?;
    git(&["checkout", "-q", "FETCH_HEAD"])?;

    git(&["submodule", "update", "-q", "--init", "--recursive"]).map(drop)
}

impl Context {
    /// A Git context has its `.git` directory only with `keeps_git`.
    pub async fn open(text: &str, keeps_git: bool) -> Result<Context, CommandError> {
        let git = git_parts(text);
        let is_url = text.starts_with("http://") || text.starts_with("https://");
        if git.is_none() && !is_url && text != "-" && !Path::new(text).is_file() {
            let directory =
                Path::new(text).canonicalize().ok().filter(|path| path.is_dir()).ok_or_else(|| {
                    CommandError::Failed(format!(
                        "build context {text} is not a directory: specify one, as in 'skein build .'"
                    ))
                })?;

            return Ok(Context { directory, dockerfile: None, temporary: None });
        }

        let temporary = tempfile::Builder::new().prefix("skein-context-").tempdir()?;
        let directory = temporary.path().canonicalize()?.join("files");
        let path = temporary.path().join("Dockerfile");
        std::fs::create_dir(&directory)?;

        let mut context = Context { directory, dockerfile: None, temporary: Some(temporary) };
        if let Some((url, reference, subdirectory)) = git {
            // The user has chosen this URL, so Git has the user's credentials.
            clone(&url, reference, |arguments| run_git(Command::new("git"), &context.directory, arguments))?;
            if !keeps_git {
                std::fs::remove_dir_all(context.directory.join(".git"))?;
            }

            context.directory = context.resolve_inside(Path::new(subdirectory))?;
            return Ok(context);
        }

        let context_error = |error| CommandError::Failed(format!("build context {text}: {error}"));
        let mut file = if is_url || text == "-" {
            File::create_new(&path)?
        } else {
            File::open(text).map_err(context_error)?
        };

        if is_url {
            platform::current().download(text, &mut file).await.map_err(context_error)?;
        } else if text == "-" {
            if io::stdin().is_terminal() {
                eprintln!("Reading the Dockerfile from standard input; end it with Ctrl-D");
            }
            io::copy(&mut io::stdin(), &mut file).map_err(context_error)?;
        }

        file.rewind()?;

        match platform::current().unpack_context(file, &context.directory).map_err(context_error)? {
            true => {}
            false if path.exists() => context.dockerfile = Some(path),
            false => {
                let message = format!(
                    "build context {text} is not a directory or a tar archive: for a Dockerfile, use 'skein build -f {text} .'"
                );
                return Err(CommandError::Failed(message));
            }
        }

        Ok(context)
    }

    pub fn is_fetched(&self) -> bool {
        self.temporary.is_some()
    }

    /// A path in a fetched context. Its symbolic links must not lead to the user's files.
    pub fn resolve_inside(&self, path: &Path) -> Result<PathBuf, CommandError> {
        let resolved_path = self
            .directory
            .join(path)
            .canonicalize()
            .ok()
            .filter(|resolved_path| resolved_path.starts_with(&self.directory));
        resolved_path
            .ok_or_else(|| CommandError::NotFound(format!("{} is not in the build context", path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_git_url_has_a_reference_and_a_directory() {
        assert_eq!(
            git_parts("https://a.test/b.git#v1:web"),
            Some(("https://a.test/b.git".into(), "v1", "web"))
        );
        assert_eq!(git_parts("git@a.test:b#:web"), Some(("git@a.test:b".into(), "HEAD", "web")));
        assert!(["https://a.test/b.tar.gz", "b.git", "."].iter().all(|text| git_parts(text).is_none()));
    }
}
