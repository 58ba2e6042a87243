//! The cluster's timeout factor (`agent_cores::timing`): stored in the cluster, applied by every node as soon as
//! it learns of it, and saved on each for the time before its store is available.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::clock::blocking;
use agent_cluster::identity::{self, roster};
use agent_cluster::store::Store;
use agent_cores::timing::{self, MAX_FACTOR};
use raft_store::View;
use tracing::{info, warn};

/// The factor in decimal. If it is absent, the factor is 1.
pub const KEY: &str = "s/timeout-factor";

/// The longest round trip, in milliseconds, for which each factor below the largest is recommended.
const ROUND_TRIPS_MS: [u128; MAX_FACTOR as usize - 1] = [20, 40, 60, 150, 250];

/// The factor is out of range.
#[derive(Debug, thiserror::Error)]
#[error("invalid timeout factor {0}: use 1 to {MAX_FACTOR}; 'skein doctor' recommends a value")]
pub struct InvalidFactor(u32);

pub fn check(factor: u32) -> Result<u32, InvalidFactor> {
    if (1..=MAX_FACTOR).contains(&factor) { Ok(factor) } else { Err(InvalidFactor(factor)) }
}

/// The factor for a cluster with this longest round trip.
pub fn recommended(round_trip: Duration) -> u32 {
    let first_fit = (1..).zip(ROUND_TRIPS_MS).find(|(_, longest)| round_trip.as_millis() <= *longest);
    first_fit.map_or(MAX_FACTOR, |(factor, _)| factor)
}

pub fn read_factor(view: &View) -> u32 {
    view.get(KEY.as_bytes()).map_or(1, |entry| parse(entry.value()))
}

fn parse(text: &[u8]) -> u32 {
    String::from_utf8_lossy(text).trim().parse().unwrap_or(1)
}

fn factor_path(data: &Path) -> PathBuf {
    data.join("member").join("timeout-factor")
}

/// The factor that this node last knew.
pub fn saved_factor(data: &Path) -> u32 {
    std::fs::read(factor_path(data)).map_or(1, |text| parse(&text))
}

/// Applies a factor to this process and saves it.
pub fn apply(data: &Path, factor: u32) {
    if factor != timing::factor() {
        info!(factor, "the timeout factor changed");
        timing::set_factor(factor);
    }

    if factor != saved_factor(data)
        && let Err(error) = identity::write_durably(&factor_path(data), factor.to_string().as_bytes())
    {
        warn!(%error, "cannot save the timeout factor: the next start uses the old one at first");
    }
}

/// Applies the stored factor, for as long as the process runs.
pub async fn follow(store: Store, data: PathBuf) {
    let mut changes = store.subscribe().key(KEY).prefix(roster::MEMBER_PREFIX);
    // Until the log on disk has been applied, the saved factor is newer.
    let _ = store.startup_view().await;

    loop {
        let view = changes.view();
        // The store of a node that is joining is empty.
        if view.prefix(roster::MEMBER_PREFIX.as_bytes(), None).next().is_some() {
            let factor = read_factor(&view);
            let data = data.clone();
            // The disk may hang.
            let _ = blocking(move || apply(&data, factor)).await;
        }

        drop(view);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recommended_factor_grows_with_the_round_trip() {
        let factors = [0, 20, 21, 60, 80, 200, 5_000].map(|ms| recommended(Duration::from_millis(ms)));
        assert_eq!(factors, [1, 1, 2, 3, 4, 5, MAX_FACTOR]);
    }

    #[test]
    fn the_slowest_election_ends_within_the_default_lease() {
        let election = Duration::from_millis(raft_store::timing::ELECTION_MAX_MS) * MAX_FACTOR;
        let renewal = timing::LEASE_RENEWAL + 2 * timing::LEASE_READ;
        assert!(election + renewal < Duration::from_secs(control::fencing::LEASE_SECONDS));
    }
}
