//! Remembers which version of each file the previous pass has sent.
//!
//! Passes visit paths in the same order, so the record is an unnamed file that one pass writes and the next one
//! reads. It is only an optimization: after an error, files are sent again.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

#[derive(Default)]
pub struct Journal {
    previous_pass: Option<BufReader<File>>,
    /// The last entry that was read.
    path: Vec<u8>,
    stamp: u128,
    current_pass: Option<BufWriter<File>>,
}

impl Journal {
    /// The journal of the following pass, which is written to `directory` if there is one.
    pub fn rotate(self, directory: Option<&Path>) -> Journal {
        let file_of_last_pass = self.current_pass.and_then(|writer| writer.into_inner().ok());
        Journal {
            previous_pass: file_of_last_pass
                .and_then(|mut file| file.rewind().is_ok().then(|| BufReader::new(file))),
            current_pass: directory
                .and_then(|directory| tempfile::tempfile_in(directory).ok())
                .map(BufWriter::new),
            ..Journal::default()
        }
    }

    /// Whether the previous pass sent this version. Paths must be given in ascending order.
    pub fn contains(&mut self, path: &[u8], stamp: u128) -> bool {
        while self.path.as_slice() < path {
            if self.read().is_err() {
                self.previous_pass = None;
                return false;
            }
        }

        self.path == path && self.stamp == stamp
    }

    fn read(&mut self) -> io::Result<()> {
        let reader = self.previous_pass.as_mut().ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut length = [0; 4];
        let mut stamp = [0; 16];
        reader.read_exact(&mut length)?;
        reader.read_exact(&mut stamp)?;

        let mut path = vec![0; u32::from_le_bytes(length) as usize];
        reader.read_exact(&mut path)?;
        self.path = path;
        self.stamp = u128::from_le_bytes(stamp);

        Ok(())
    }

    pub fn record(&mut self, path: &[u8], stamp: u128) {
        let entry = [&(path.len() as u32).to_le_bytes()[..], &stamp.to_le_bytes(), path].concat();
        if self.current_pass.as_mut().is_some_and(|writer| writer.write_all(&entry).is_err()) {
            self.current_pass = None;
        }
    }
}
