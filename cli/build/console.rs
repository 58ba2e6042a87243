//! Bundles the web console into `OUT_DIR/console/dist`, and writes nothing to the source tree.
//!
//! If that fails, the binary is built without the console, unless `SKEIN_CONSOLE` is `required`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

const SOURCES: [&str; 6] =
    [".npmrc", "package.json", "package-lock.json", "tsconfig.json", "build.js", "src"];
const OUTPUTS: [&str; 5] = ["index.html", "console.js", "console.css", "icon.svg", "licenses.txt"];

pub fn build() -> io::Result<()> {
    let work = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default()).join("console");
    fs::create_dir_all(work.join("dist"))?;

    let Err(error) = bundle(&work) else { return Ok(()) };
    // Only after a failure, so that the variable causes no rebuild otherwise.
    println!("cargo::rerun-if-env-changed=SKEIN_CONSOLE");

    if env::var_os("SKEIN_CONSOLE").is_some_and(|value| value == "required") {
        println!("cargo::error=cannot build the web console: {error}");
    }

    println!("cargo::warning=building without the web console, which needs Node.js 26 and npm: {error}");
    println!("cargo::rustc-env=SKEIN_CONSOLE_MISSING={error}");
    OUTPUTS.iter().try_for_each(|name| fs::write(work.join("dist").join(name), ""))
}

fn bundle(work: &Path) -> io::Result<()> {
    let _ = fs::remove_dir_all(work.join("src"));
    for name in SOURCES {
        let source = Path::new("console").join(name);
        println!("cargo::rerun-if-changed={}", source.display());
        copy(&source, &work.join(name))?;
    }

    run(work, "node", &["--version"])?;
    let lock = fs::read(work.join("package-lock.json"))?;
    let installed = work.join("node_modules/.installed");
    if fs::read(&installed).ok().as_ref() != Some(&lock) {
        run(work, "npm", &["ci", "--omit=dev", "--prefer-offline", "--fetch-retries=1"])?;
        fs::write(installed, lock)?;
    }

    run(work, "node", &["build.js"])
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::write(to, fs::read(from)?);
    }

    fs::create_dir_all(to)?;
    fs::read_dir(from)?.try_for_each(|entry| {
        let name = entry?.file_name();
        copy(&from.join(&name), &to.join(&name))
    })
}

/// The error has one line, as cargo's directives require.
fn run(directory: &Path, program: &str, args: &[&str]) -> io::Result<()> {
    let output = Command::new(program).args(args).current_dir(directory).output();
    let output = output.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::other(format!("'{program}' was not found")),
        _ => io::Error::other(format!("cannot run '{program}': {error}")),
    })?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(io::Error::other(format!("'{program} {}' failed: {stderr:.400}", args.join(" "))))
}
