//! Embeds the web console's static files, which `build.rs` bundles from `cli/console/`.

use commands::binary::Asset;

macro_rules! asset {
    ($name:literal, $media_type:literal) => {
        Asset {
            name: $name,
            media_type: $media_type,
            content: include_bytes!(concat!(env!("OUT_DIR"), "/console/dist/", $name)),
        }
    };
}

/// The files, or why they could not be built.
pub const ASSETS: Result<&[Asset], &str> = match option_env!("SKEIN_CONSOLE_MISSING") {
    Some(reason) => Err(reason),
    None => Ok(&[
        asset!("index.html", "text/html; charset=utf-8"),
        asset!("console.js", "text/javascript; charset=utf-8"),
        asset!("console.css", "text/css; charset=utf-8"),
        asset!("icon.svg", "image/svg+xml"),
        asset!("licenses.txt", "text/plain; charset=utf-8"),
    ]),
};
