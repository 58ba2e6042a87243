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
    let step = |code: u32, skip_if_false, value| SockFilter::new(code as u16, 0, skip_if_false, value);
    let accept = ranges.iter().flat_map(|range| {
        let first = range.address().to_bits();
        [
            step(BPF_LD | BPF_W | BPF_ABS, 0, DESTINATION),
            step(BPF_ALU | BPF_AND | BPF_K, 0, !(range.last().to_bits() - first)),
            step(BPF_JMP | BPF_JEQ | BPF_K, 1, first),
            step(BPF_RET | BPF_K, 0, u32::MAX),
        ]
    });

    let program: Vec<SockFilter> = accept.chain([step(BPF_RET | BPF_K, 0, 0)]).collect();
    SockRef::from(listener).attach_filter(&program)
}
