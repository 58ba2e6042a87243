//! Encodes and decodes SPDY/3 header blocks.

use std::collections::BTreeMap;

use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::{DecompressorOxide, TINFL_LZ_DICT_SIZE, decompress, inflate_flags};

use super::ProtocolError;

/// The maximum size of a decompressed block.
const MAX_BLOCK_BYTES: usize = 4 << 10;

/// The protocol's compression dictionary (draft 3, section 2.6.10.1): these words, each preceded by its
/// length, and then the tail.
const DICTIONARY_WORDS: &str = "options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,accept-ranges,age,allow,\
    authorization,cache-control,connection,content-base,content-encoding,content-language,content-length,content-location,\
    content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,if-modified-since,if-none-match,if-range,\
    if-unmodified-since,last-modified,location,max-forwards,pragma,proxy-authenticate,proxy-authorization,range,referer,\
    retry-after,server,te,trailer,transfer-encoding,upgrade,user-agent,vary,via,warning,www-authenticate,method,get,status,\
    200 OK,version,HTTP/1.1,url,public,set-cookie,keep-alive,origin";
const DICTIONARY_TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not Found\
    500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 \
    Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,\
    text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";
/// The zlib header (RFC 1950) for this dictionary: the flags and the dictionary's checksum.
pub(super) const ZLIB_HEADER: [u8; 6] = [0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2];
/// A block without headers, stored as it is, and the flush after it.
pub(super) const EMPTY_BLOCK: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

fn dictionary() -> Vec<u8> {
    let word = |word: &str| [&[0, 0, 0, word.len() as u8], word.as_bytes()].concat();
    let mut bytes: Vec<u8> = DICTIONARY_WORDS.split(',').flat_map(word).collect();
    bytes.extend_from_slice(DICTIONARY_TAIL.as_bytes());
    bytes
}

/// One side's header blocks, which are one compressed stream.
pub(super) struct Headers {
    inflate: Box<DecompressorOxide>,
    /// The most recently decompressed bytes, to which later ones refer.
    window: Vec<u8>,
    position: usize,
    has_begun: bool,
}

impl Headers {
    pub fn new() -> Headers {
        let mut window = dictionary();
        let position = window.len();
        window.resize(TINFL_LZ_DICT_SIZE, 0);
        Headers { inflate: Box::default(), window, position, has_begun: false }
    }

    /// The next block's names and values.
    pub fn read(&mut self, mut compressed: &[u8]) -> Result<BTreeMap<String, String>, ProtocolError> {
        if !self.has_begun {
            // The flags vary with the client's compression level.
            let blocks = compressed.get(2..).and_then(|rest| rest.strip_prefix(&ZLIB_HEADER[2..]));
            compressed = blocks.ok_or(ProtocolError::Headers)?;
            self.has_begun = true;
        }

        let block = self.inflate_block(compressed)?;
        read_pairs(&block).ok_or(ProtocolError::Headers)
    }

    fn inflate_block(&mut self, mut compressed: &[u8]) -> Result<Vec<u8>, ProtocolError> {
        let mut block = Vec::new();
        loop {
            let flags = inflate_flags::TINFL_FLAG_HAS_MORE_INPUT;
            let (status, bytes_read, bytes_written) =
                decompress(&mut self.inflate, compressed, &mut self.window, self.position, flags);
            block.extend_from_slice(&self.window[self.position..self.position + bytes_written]);
            self.position = (self.position + bytes_written) % self.window.len();
            compressed = &compressed[bytes_read..];

            match status {
                _ if block.len() > MAX_BLOCK_BYTES => return Err(ProtocolError::TooLong),
                TINFLStatus::HasMoreOutput => {}
                TINFLStatus::NeedsMoreInput if compressed.is_empty() => return Ok(block),
                _ => return Err(ProtocolError::Headers),
            }
        }
    }
}

/// A count, then names and values, each after its length.
fn read_pairs(bytes: &[u8]) -> Option<BTreeMap<String, String>> {
    let (count, mut rest) = read_length(bytes)?;
    let mut text = || {
        let (length, tail) = read_length(rest)?;
        let (text, tail) = tail.split_at_checked(length)?;
        rest = tail;
        Some(String::from_utf8_lossy(text).into_owned())
    };

    (0..count).map(|_| Some((text()?, text()?))).collect()
}

fn read_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((usize::try_from(u32::from_be_bytes(*number)).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dictionary_has_the_protocols_checksum() {
        // Adler-32.
        let mut a = 1u32;
        let mut b = 0u32;
        for byte in dictionary() {
            a = (a + u32::from(byte)) % 65521;
            b = (b + a) % 65521;
        }

        assert_eq!((b << 16 | a).to_be_bytes(), ZLIB_HEADER[2..]);
    }

    #[test]
    fn a_reply_has_no_headers() {
        let mut headers = Headers::new();
        assert_eq!(headers.read(&[&ZLIB_HEADER[..], &EMPTY_BLOCK].concat()), Ok(BTreeMap::new()));
        assert_eq!(headers.read(&EMPTY_BLOCK), Ok(BTreeMap::new()));
        assert_eq!(Headers::new().read(&EMPTY_BLOCK), Err(ProtocolError::Headers));
    }
}
