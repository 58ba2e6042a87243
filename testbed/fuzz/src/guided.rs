//! Runs the target that `SKEIN_FUZZ_TARGET` names under libFuzzer. `make fuzz-guided` starts it.
#![no_main]
#![expect(clippy::panic, reason = "a panic is how libFuzzer learns of a failure")]

use std::path::PathBuf;
use std::sync::LazyLock;

use fuzz::Target;

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let all = fuzz::all();
    let wanted = std::env::var("SKEIN_FUZZ_TARGET").unwrap_or_default();
    all.iter().copied().find(|(name, ..)| *name == wanted).unwrap_or_else(|| {
        let names: Vec<&str> = all.iter().map(|(name, ..)| *name).collect();
        eprintln!("unknown target '{wanted}': use one of {}", names.join(", "));
        std::process::exit(2)
    })
});

/// Adds the target's valid inputs to the corpus, before libFuzzer reads it.
fn write_seeds() {
    let Some(corpus) = std::env::var_os("SKEIN_FUZZ_CORPUS").map(PathBuf::from) else { return };
    let (_, seeds, _) = *TARGET;

    for (index, bytes) in seeds().into_iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{index}")), bytes).expect("the corpus is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |bytes: &[u8]| {
    let (name, _, check) = *TARGET;
    if let Err(finding) = check(bytes) {
        panic!("{name}: {finding}");
    }
});
