//! Restricts a listening socket to some of the host's addresses, including ones that are assigned later.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd;

use api::prefix::Ipv6Net;
use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SKF_NET_OFF};
use socket2::{SockFilter, SockRef};

use crate::net::Ipv4Net;

/// The offset of an IPv4 packet's destination address, for a socket filter.
const DESTINATION: u32 = (SKF_NET_OFF + 16).cast_unsigned();
/// The same for IPv6.
const IPV6_DESTINATION: u32 = (SKF_NET_OFF + 24).cast_unsigned();

fn instruction(code: u32, skip_if_false: u8, value: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, skip_if_false, value)
}

/// Makes an IPv4 listener drop packets to addresses outside `ranges`.
pub fn restrict(listener: &TcpListener, ranges: &[Ipv4Net]) -> io::Result<()> {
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

/// Makes an IPv6 socket drop packets to addresses outside `ranges`.
pub fn restrict_ipv6(socket: &impl AsFd, ranges: &[Ipv6Net]) -> io::Result<()> {
    let mut program = Vec::new();
    for range in ranges {
        // The address is compared in four words. A mismatch skips the remaining words and the acceptance.
        for word in 0..4_u8 {
            let word_of = |bits: u128| (bits >> (96 - 32 * word)) as u32;
            let remaining_instructions = 3 * (3 - word) + 1;

            program.extend([
                instruction(BPF_LD | BPF_W | BPF_ABS, 0, IPV6_DESTINATION + 4 * u32::from(word)),
                instruction(BPF_ALU | BPF_AND | BPF_K, 0, word_of(range.netmask().to_bits())),
                instruction(
                    BPF_JMP | BPF_JEQ | BPF_K,
                    remaining_instructions,
                    word_of(range.network().to_bits()),
                ),
            ]);
        }

        program.push(instruction(BPF_RET | BPF_K, 0, u32::MAX));
    }

    // A packet that is in no range is dropped.
    program.push(instruction(BPF_RET | BPF_K, 0, 0));
    SockRef::from(socket).attach_filter(&program)
}
