//! What the `skein` binary adds to the commands.
//!
//! It is global, because clap builds the definition of `skein agent` in a function without arguments.

use std::sync::OnceLock;

use crate::platform::{ClientOnly, Platform};

static INSTALLED: OnceLock<Binary> = OnceLock::new();

/// What the unit tests of this crate run with.
static BARE: Binary = Binary { commit: None, console: Err("it was not embedded"), platform: &ClientOnly };

/// The parts that change with each commit, or that need a node's code.
pub struct Binary {
    /// The commit that it was built from, if known.
    pub commit: Option<&'static str>,
    /// The web console's files, or why they could not be built.
    pub console: Result<&'static [Asset], &'static str>,
    pub platform: &'static dyn Platform,
}

/// A static file of the web console.
pub struct Asset {
    pub name: &'static str,
    pub media_type: &'static str,
    pub content: &'static [u8],
}

/// Only the first call has an effect.
pub fn install(binary: Binary) {
    INSTALLED.get_or_init(|| binary);
}

pub(crate) fn current() -> &'static Binary {
    INSTALLED.get().unwrap_or(&BARE)
}
