//! Puts the proxy's path in front of the links in an HTML page that start at the server's root. The page is
//! rewritten as it arrives, and only an incomplete tag is held back.

/// A longer tag, such as an image with inline data, passes unchanged.
const MAX_TAG_BYTES: usize = 8 << 10;
const LINK_ATTRIBUTES: [&str; 8] =
    ["action", "background", "cite", "data", "formaction", "href", "poster", "src"];

pub struct LinkRewriter {
    prefix: String,
    /// From `<` on. Empty between tags.
    tag: Vec<u8>,
    /// The quotation mark of the attribute value that is open.
    quote: Option<u8>,
    in_script: bool,
}

impl LinkRewriter {
    pub fn new(prefix: String) -> LinkRewriter {
        LinkRewriter { prefix, tag: Vec::new(), quote: None, in_script: false }
    }

    /// The output for the next bytes of the page.
    pub fn rewrite(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(chunk.len());
        for &byte in chunk {
            // A `<` that begins no tag, as in `1 < 2`.
            let is_text = self.tag.len() == 1 && !byte.is_ascii_alphabetic() && byte != b'/';
            if is_text || self.tag.len() >= MAX_TAG_BYTES || (byte == b'<' && self.quote.is_none()) {
                out.append(&mut self.tag);
                self.quote = None;
            }

            if self.tag.is_empty() && byte != b'<' {
                out.push(byte);
                continue;
            }

            let starts_value = !self.in_script && self.tag.trim_ascii_end().ends_with(b"=");
            self.tag.push(byte);

            match (self.quote, byte) {
                (None, b'"' | b'\'') if starts_value => self.quote = Some(byte),
                (Some(quote), _) if quote == byte => self.quote = None,
                (None, b'>') => self.end_tag(&mut out),
                _ => {}
            }
        }

        out
    }

    /// What is left when the page ends.
    pub fn finish(self) -> Vec<u8> {
        self.tag
    }

    fn end_tag(&mut self, out: &mut Vec<u8>) {
        let tag = std::mem::take(&mut self.tag);
        let starts_with =
            |start: &[u8]| tag.get(..start.len()).is_some_and(|head| head.eq_ignore_ascii_case(start));

        for (position, &byte) in tag.iter().enumerate() {
            if byte == b'/'
                && !self.in_script
                && starts_link(&tag[..position])
                && self.is_local(&tag[position..])
            {
                out.extend(self.prefix.as_bytes());
            }
            out.push(byte);
        }

        self.in_script = if self.in_script { !starts_with(b"</script") } else { starts_with(b"<script") };
    }

    /// `//host/path` names another server.
    fn is_local(&self, link: &[u8]) -> bool {
        !link.starts_with(b"//") && !link.starts_with(self.prefix.as_bytes())
    }
}

/// Whether the text ends where the value of an attribute with a link begins.
fn starts_link(preceding_text: &[u8]) -> bool {
    let preceding_text =
        preceding_text.strip_suffix(b"\"").or(preceding_text.strip_suffix(b"'")).unwrap_or(preceding_text);
    let Some(preceding_text) = preceding_text.trim_ascii_end().strip_suffix(b"=") else { return false };
    let name = preceding_text.trim_ascii_end().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();
    LINK_ATTRIBUTES.iter().any(|attribute| name.eq_ignore_ascii_case(attribute.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_the_root_change_wherever_the_page_is_split() {
        // `@` marks where the prefix belongs.
        let page = "<!-- it's --><A title='a>b' HREF = \"@/x/y\">1 < 2 href=/z</a><img\nsrc=@/i><a href='//host/'><a href=y>\
            <script src='@/s'>if (a<b) x = '<a href=\"/t\">'</script><a href='/p/done' data-x=/v><form action='@/'><a href=";
        for size in [1, 2, 7, page.len()] {
            let mut links = LinkRewriter::new("/p".into());
            let input = page.replace('@', "");
            let mut out: Vec<u8> =
                input.as_bytes().chunks(size).flat_map(|chunk| links.rewrite(chunk)).collect();
            out.extend(links.finish());
            assert_eq!(String::from_utf8(out).unwrap(), page.replace('@', "/p"), "{size}");
        }
    }
}
