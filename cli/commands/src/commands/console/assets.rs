//! The console's static files, which the binary embeds.

use bytes::Bytes;

use crate::binary::{self, Asset};

/// The media type and content of the file at a URL path. A debug build prefers the files in `SKEIN_CONSOLE_DIR`.
pub fn find(path: &str) -> Option<(&'static str, Bytes)> {
    let file_name = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let assets = binary::current().console.ok()?;
    let Asset { name, media_type, content } = assets.iter().find(|asset| asset.name == file_name)?;

    let directory = std::env::var_os("SKEIN_CONSOLE_DIR").filter(|_| cfg!(debug_assertions));
    let content_on_disk =
        directory.and_then(|directory| std::fs::read(std::path::Path::new(&directory).join(name)).ok());
    Some((media_type, content_on_disk.map_or(Bytes::from_static(content), Bytes::from)))
}
