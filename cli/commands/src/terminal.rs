//! Controls the local terminal: raw mode for interactive sessions, and password prompts.

use std::io::{self, Read};

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

/// A terminal in raw mode, which is restored on drop.
pub struct RawMode(Termios);

impl RawMode {
    pub fn enable() -> io::Result<RawMode> {
        let original_mode = tcgetattr(io::stdin())?;
        let mut raw = original_mode.clone();
        cfmakeraw(&mut raw);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &raw)?;
        Ok(RawMode(original_mode))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Reads a line without echo, and strips its newline.
pub fn read_hidden() -> io::Result<String> {
    let raw = RawMode::enable()?;
    let mut typed_bytes = Vec::new();
    let mut keys = io::stdin().lock().bytes();
    let result = loop {
        match keys.next().transpose()? {
            None | Some(b'\r' | b'\n') => break Ok(()),
            // Ctrl-C and Ctrl-D
            Some(3 | 4) => break Err(io::Error::new(io::ErrorKind::Interrupted, "input cancelled")),
            // Backspace erases a whole character, and Ctrl-U the whole line.
            Some(8 | 127) => while typed_bytes.pop().is_some_and(|byte: u8| byte & 0xc0 == 0x80) {},
            Some(21) => typed_bytes.clear(),
            Some(byte) => typed_bytes.push(byte),
        }
    };

    drop(raw);
    println!();
    result?;

    String::from_utf8(typed_bytes)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the input is not valid UTF-8"))
}
