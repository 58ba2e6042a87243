//! The console's static files, which `build.rs` bundles from `cli/console/`.

use bytes::Bytes;

/// Why the files are empty, if they could not be built.
pub const MISSING_REASON: Option<&str> = option_env!("SKEIN_CONSOLE_MISSING");

macro_rules! asset {
    ($name:literal, $media:literal) => {
        ($name, $media, include_bytes!(concat!(env!("OUT_DIR"), "/console/dist/", $name)))
    };
}

/// Name, media type and content.
const ASSETS: [(&str, &str, &[u8]); 5] = [
    asset!("index.html", "text/html; charset=utf-8"),
    asset!("console.js", "text/javascript; charset=utf-8"),
    asset!("console.css", "text/css; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("licenses.txt", "text/plain; charset=utf-8"),
];

/// The media type and content of the file at a URL path. A debug build prefers the files in `SKEIN_CONSOLE_DIR`.
pub fn find(path: &str) -> Option<(&'static str, Bytes)> {
    let file_name = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, media, embedded_content) = ASSETS.into_iter().find(|(name, ..)| *name == file_name)?;
    let directory = std::env::var_os("SKEIN_CONSOLE_DIR").filter(|_| cfg!(debug_assertions));
    let content_on_disk =
        directory.and_then(|directory| std::fs::read(std::path::Path::new(&directory).join(name)).ok());
    Some((media, content_on_disk.map_or(Bytes::from_static(embedded_content), Bytes::from)))
}
