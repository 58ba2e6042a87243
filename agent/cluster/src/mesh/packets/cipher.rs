//! Encrypts and numbers the packets between two members under one secret, and drops duplicates.

use raft_store::NodeId;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

/// The numbers of the latest packets received: the highest, and a bit for it and each of the 63 before it.
#[derive(Default)]
struct ReplayWindow {
    highest: u64,
    seen: u64,
}

impl ReplayWindow {
    /// Records a number. False if it was seen before, or is too old to tell.
    fn admit(&mut self, number: u64) -> bool {
        let shift = |by: u64| u32::try_from(by).unwrap_or(u32::MAX);
        if number > self.highest {
            self.seen = self.seen.checked_shl(shift(number - self.highest)).unwrap_or(0);
            self.highest = number;
        }

        let bit = 1u64.checked_shl(shift(self.highest - number)).unwrap_or(0);
        let is_new = bit & !self.seen != 0;
        self.seen |= bit;

        is_new
    }
}

/// A key for each direction.
pub struct Cipher {
    sending_key: LessSafeKey,
    receiving_key: LessSafeKey,
    replay_window: ReplayWindow,
    last_sent_number: u64,
    is_confirmed: bool,
}

impl Cipher {
    pub fn derive(salt: &[u8], secret: &[u8], me: NodeId, peer: NodeId, first_number: u64) -> Option<Cipher> {
        let secret = Salt::new(HKDF_SHA256, salt).extract(secret);
        let key = |from: NodeId, to: NodeId| {
            let info = [&from.0.to_be_bytes()[..], &to.0.to_be_bytes()[..]];
            Some(LessSafeKey::new(UnboundKey::from(secret.expand(&info, &CHACHA20_POLY1305).ok()?)))
        };

        Some(Cipher {
            sending_key: key(me, peer)?,
            receiving_key: key(peer, me)?,
            replay_window: ReplayWindow::default(),
            last_sent_number: first_number,
            is_confirmed: false,
        })
    }

    /// Returns the nonce, followed by the next packet number and the message in encrypted form.
    pub fn seal(&mut self, nonce: [u8; NONCE_LEN], message: &[u8]) -> Option<Vec<u8>> {
        self.last_sent_number += 1;

        let mut body = [&self.last_sent_number.to_be_bytes(), message].concat();
        let unique = Nonce::assume_unique_for_key(nonce);
        self.sending_key.seal_in_place_append_tag(unique, Aad::empty(), &mut body).ok()?;

        Some([&nonce[..], &body].concat())
    }

    /// `None` if the bytes are forged, damaged or a duplicate.
    pub fn open(&mut self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk()?;
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plaintext = self.receiving_key.open_in_place(nonce, Aad::empty(), &mut body).ok()?;

        let (number, message) = plaintext.split_first_chunk()?;
        self.is_confirmed = true;

        self.replay_window.admit(u64::from_be_bytes(*number)).then(|| message.to_vec())
    }

    /// Whether the peer has sent a valid packet, which proves that it can also read this node's.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub fn reset_replay_window(&mut self) {
        self.replay_window = ReplayWindow::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reordered_packets_are_admitted_within_the_window() {
        let mut window = ReplayWindow::default();
        let admitted =
            [100, 98, 98, 100, 37, 36, 101, 98, 99, u64::MAX, 101].map(|number| window.admit(number));
        assert_eq!(admitted, [true, true, false, false, true, false, true, false, true, true, false]);
    }
}
