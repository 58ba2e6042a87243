//! Finds a statically linked BusyBox, and builds the demo's images from it on a machine without a Debian mirror.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use super::archive::{self, Image};
use super::layer::{Entry, Layer};
use super::{Flavor, ImageError, Images, cache, config, file_error, lock_directory};
use crate::clock;

const APPLETS: [&str; 8] = ["sh", "cat", "echo", "hostname", "ls", "seq", "wc", "wget"];

/// A CGI script that replaces the keys on POST, one per line, and always responds with their number.
const STORE_SCRIPT: &str = "#!/bin/sh
if [ \"$REQUEST_METHOD\" = POST ]; then cat >/data/keys; fi
printf 'Content-Type: text/plain\\r\\n\\r\\n'
wc -l </data/keys
";

/// Reads the first static BusyBox in the checkout's tools, on `PATH` or in /bin. Most systems have a dynamically linked
/// one, which cannot run in an image without libraries.
pub fn static_busybox() -> io::Result<Vec<u8>> {
    let mut directories = vec![cache().join("tools/bin")];
    directories.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    directories.push(PathBuf::from("/bin"));

    let mut programs = directories.iter().filter_map(|directory| fs::read(directory.join("busybox")).ok());
    programs.find(|program| is_static(program) == Some(true)).ok_or_else(|| {
        let advice = portable::packages::Package::StaticBusybox.advice();
        let remedy = format!("no statically linked busybox: {advice}, or put one on PATH");
        io::Error::new(io::ErrorKind::NotFound, remedy)
    })
}

/// Whether a 64-bit little-endian ELF file runs without a dynamic loader (elf(5)). `None` for any other file.
fn is_static(program: &[u8]) -> Option<bool> {
    const PT_INTERP: [u8; 4] = 3_u32.to_le_bytes();
    const PROGRAM_HEADER_BYTES: usize = 56;

    if !program.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }

    // `e_phoff` and `e_phnum`: where the program headers start, and their number.
    let offset = u64::from_le_bytes(program.get(32..40)?.try_into().ok()?);
    let count = u16::from_le_bytes(program.get(56..58)?.try_into().ok()?);

    let table = program.get(usize::try_from(offset).ok()?..)?;
    let mut headers = table.chunks(PROGRAM_HEADER_BYTES).take(count.into());
    Some(!headers.any(|header| header.starts_with(&PT_INTERP)))
}

/// Builds a web server and a store of keys. That takes milliseconds, so they are not cached.
pub fn build(cache: &Path) -> Result<Images, ImageError> {
    let started_at = clock::now();
    let flavor = Flavor::BusyBox;
    let directory = cache.join("images/busybox");
    let _lock = lock_directory(&directory)?;

    let busybox = static_busybox().map_err(|error| file_error(Path::new("/bin/busybox"), error))?;
    let mut base_entries = vec![Entry::directory("bin"), Entry::program("bin/busybox", busybox)];
    // BusyBox runs under any name that starts with its own, which tells the two servers' processes apart.
    for name in APPLETS.into_iter().chain([flavor.web_process(), flavor.store_process()]) {
        base_entries.push(Entry::symlink(&format!("bin/{name}"), "busybox"));
    }
    base_entries.extend(["data", "www", "www/cgi-bin"].map(Entry::directory));
    base_entries.push(Entry::program("www/cgi-bin/keys", STORE_SCRIPT.into()));

    let layer_file = directory.join("base.layer");
    let layer = Layer::write(&layer_file, &base_entries).map_err(|error| file_error(&layer_file, error))?;
    let write = |file: &str, name: &'static str, line: String| {
        let path = directory.join(file);
        let config = config(&["sh", "-c", &line], "80/tcp", "SIGTERM");
        let image = Image { name, files: Vec::new(), config };

        archive::write(&path, &image, &[&layer]).map_err(|error| file_error(&path, error))?;
        Ok::<_, ImageError>(path)
    };

    let serve = |process: &str| format!("exec /bin/{process} httpd -f -p 0.0.0.0:80 -h /www");
    let web_line = format!("hostname >/www/index.html; {}", serve(flavor.web_process()));
    let web = write("web.tar", flavor.web_image(), web_line)?;
    let store = write("store.tar", flavor.store_image(), serve(flavor.store_process()))?;

    fs::remove_file(&layer_file).map_err(|error| file_error(&layer_file, error))?;
    Ok(Images { flavor, directory, web, store, build_time: Some(started_at.elapsed()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An ELF file whose program headers have these types.
    fn elf(types: &[u8]) -> Vec<u8> {
        let mut file = b"\x7fELF\x02\x01".to_vec();
        file.resize(64, 0);
        file[32] = 64;
        file[56] = u8::try_from(types.len()).unwrap();

        for kind in types {
            file.push(*kind);
            file.extend([0; 55]);
        }
        file
    }

    #[test]
    fn elf_with_interpreter_is_not_static() {
        assert_eq!(is_static(&elf(&[1, 1, 4])), Some(true));
        assert_eq!(is_static(&elf(&[6, 3, 1])), Some(false));
        assert_eq!(is_static(b"#!/bin/sh\n"), None);
        assert_eq!(is_static(&elf(&[1])[..50]), None);
    }
}
