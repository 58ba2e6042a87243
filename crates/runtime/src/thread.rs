//! Runs work that permanently changes its thread, for example by entering a namespace.

use std::io;

/// Avoids the thread pool, whose threads would be reused with those changes.
#[expect(clippy::disallowed_methods, reason = "a namespace belongs to a thread; joined here")]
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let result = std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("namespaces".into())
            .spawn_scoped(scope, work)?
            .join()
            .map_err(|_| io::Error::other("a thread in another namespace panicked"))
    });

    result?
}
