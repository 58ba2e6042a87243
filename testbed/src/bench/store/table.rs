//! Measures skein and a peer in alternating rounds, and prints their medians and ratios as table rows.

use std::path::Path;

use super::super::BenchError;
use super::disk::Syncs;
use super::load::{self, Figures};

/// Measures one round of one system.
pub type Round<'a> = &'a dyn Fn() -> Result<Figures, BenchError>;

/// One row: an operation with a number of clients.
pub struct Row<'a> {
    pub name: &'a str,
    pub clients: usize,
    pub rounds: usize,
    /// For writes: where to measure the disk's sync latency between rounds.
    pub disk: Option<&'a Path>,
}

pub fn header(peer: &str) {
    println!("{:<8} {:>7} | {:>34} | {peer:>34} | {:>6} {:>6}", "work", "clients", "ours", "ops", "p99");
}

impl Row<'_> {
    /// Measures and prints the row. The systems take turns going first.
    pub fn compare(&self, ours: Round, title: &str, peer: Option<Round>) -> Result<(), BenchError> {
        let Row { name, clients, rounds, disk } = *self;
        let mut own = Vec::new();
        let mut other = Vec::new();
        let mut syncs = Vec::new();
        for round in 0..rounds {
            syncs.extend(disk.map(Syncs::measure).transpose()?);
            for step in 0..2 {
                if (round + step) % 2 == 0 {
                    own.push(ours()?);
                } else if let Some(peer) = peer {
                    other.push(peer()?);
                }
            }
        }

        let rates = |rounds: &[Figures]| rounds.iter().map(|round| round.rate as u64).collect::<Vec<_>>();
        let mut all = format!("rounds: ours {:?}/s", rates(&own));
        let own = load::median(own);
        if peer.is_some() {
            all += &format!(", {title} {:?}/s", rates(&other));
            let other = load::median(other);
            let ops = own.rate / other.rate;
            let tail = own.p99 / other.p99;
            println!("{name:<8} {clients:>7} | {own:>34} | {other:>34} | {ops:>5.2}x {tail:>5.2}x");
        } else {
            println!("{name:<8} {clients:>7} | {own:>34} |");
        }

        println!("{:<8} {:>7} | {all}", "", "");
        if !syncs.is_empty() {
            println!("{:<8} {:>7} | {}", "", "", Syncs::joined(syncs));
        }

        Ok(())
    }
}
