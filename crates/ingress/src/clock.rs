//! The only module of this crate that reads clocks and, apart from `workers`, spawns tasks.

#![expect(clippy::disallowed_methods, reason = "this is the module that reads clocks and starts tasks")]

pub fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

pub fn wall() -> jiff::Timestamp {
    jiff::Timestamp::now()
}

pub fn random_bytes<const LENGTH: usize>() -> Option<[u8; LENGTH]> {
    ring::rand::generate(&ring::rand::SystemRandom::new()).ok().map(ring::rand::Random::expose)
}

/// Spawns a detached task, which must end when its connection does.
pub fn spawn(task: impl Future<Output: Send> + Send + 'static) {
    tokio::spawn(task);
}

pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}
