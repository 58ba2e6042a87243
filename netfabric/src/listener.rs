//! Restricts a listening socket to some of the host's addresses, including ones that are assigned later.

use std::io;
use std::net::TcpListener;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SKF_NET_OFF};
use socket2::{SockFilter, SockRef};

use crate::net::Ipv4Net;

/// The offset of an IPv4 packet's destination address, for a socket filter.
const DESTINATION: u32 = (SKF_NET_OFF + 16).cast_unsigned();

/// Makes an IPv4 listener drop packets to addresses outside `ranges`.
pub fn restrict(listener: &TcpListener, ranges: &[Ipv4Net]) -> io::Result<()> {
    let instruction = |code: u32, skip_if_false, value| SockFilter::new(code as u16, 0, skip_if_false, value);
    let range_checks = ranges.iter().flat_map(|range| {
        let first = range.address().to_bits();
        // Load the destination, mask it, and accept the packet if that gives the range's first address.
        [
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, DESTINATION),
            instruction(BPF_ALU | BPF_AND | BPF_K, 0, !(range.last().to_bits() - first)),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 1, first),
            instruction(BPF_RET | BPF_K, 0, u32::MAX),
        ]
    });

    // A packet that is in no range is dropped.
    let program: Vec<SockFilter> = range_checks.chain([instruction(BPF_RET | BPF_K, 0, 0)]).collect();
    SockRef::from(listener).attach_filter(&program)
}
