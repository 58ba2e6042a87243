//! Measures skein and a peer in alternating rounds, and prints their medians and ratios as table rows.

use std::path::Path;

use super::super::BenchError;
use super::disk::SyncLatencies;
use super::load::{self, RoundResult};

/// Measures one round of one system.
pub type Round<'a> = &'a dyn Fn() -> Result<RoundResult, BenchError>;

/// One row: an operation with a number of clients.
pub struct Row<'a> {
    pub name: &'a str,
    pub clients: usize,
    pub rounds: usize,
    /// For writes: where to measure the disk's sync latency between rounds.
    pub disk: Option<&'a Path>,
}

pub fn print_header(peer: &str) {
    println!("{:<8} {:>7} | {:>34} | {peer:>34} | {:>6} {:>6}", "work", "clients", "ours", "ops", "p99");
}

impl Row<'_> {
    /// Measures and prints the row. The systems take turns going first.
    pub fn compare(&self, skein: Round, peer_name: &str, peer: Option<Round>) -> Result<(), BenchError> {
        let Row { name, clients, rounds, disk } = *self;
        let mut skein_rounds = Vec::new();
        let mut peer_rounds = Vec::new();
        let mut syncs = Vec::new();
        for round in 0..rounds {
            syncs.extend(disk.map(SyncLatencies::measure).transpose()?);
            for step in 0..2 {
                if (round + step) % 2 == 0 {
                    skein_rounds.push(skein()?);
                } else if let Some(peer) = peer {
                    peer_rounds.push(peer()?);
                }
            }
        }

        let rates = |rounds: &[RoundResult]| rounds.iter().map(|round| round.rate as u64).collect::<Vec<_>>();
        let mut details = format!("rounds: ours {:?}/s", rates(&skein_rounds));
        let skein_rounds = load::median(skein_rounds);
        if peer.is_some() {
            details += &format!(", {peer_name} {:?}/s", rates(&peer_rounds));
            let peer_rounds = load::median(peer_rounds);
            let rate_ratio = skein_rounds.rate / peer_rounds.rate;
            let p99_ratio = skein_rounds.p99 / peer_rounds.p99;
            println!(
                "{name:<8} {clients:>7} | {skein_rounds:>34} | {peer_rounds:>34} | {rate_ratio:>5.2}x {p99_ratio:>5.2}x"
            );
        } else {
            println!("{name:<8} {clients:>7} | {skein_rounds:>34} |");
        }

        println!("{:<8} {:>7} | {details}", "", "");
        if !syncs.is_empty() {
            println!("{:<8} {:>7} | {}", "", "", SyncLatencies::merge(syncs));
        }

        Ok(())
    }
}
