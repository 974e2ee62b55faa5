//! Request headers: validates them, finds the call that they request, and caches decoded header blocks.

use std::sync::Arc;

use http::{HeaderName, HeaderValue, Method, Request};

use super::Handler;
use super::frame::Reason;
use super::hpack::{BadBlock, Decoder};

/// Limit on the total size of the headers of a request, in bytes as RFC 9113 counts them. Some clients send 80 KiB of
/// metadata.
pub const LIST_BYTES_MAX: usize = 128 << 10;
/// Maximum number of cached header blocks per connection. A client usually sends only a few different blocks.
const CACHED_MAX: usize = 8;
/// Largest encoded size of a cached block, in bytes.
const CACHED_BYTES_MAX: usize = 1 << 10;
/// Largest decoded size of a cached block, in bytes. The limit is needed because a block of a few bytes can decode to
/// many kilobytes. Ordinary headers stay below the limit, because they are rarely larger than the client's HPACK header
/// table, which holds 4 KiB.
const CACHED_SIZE_MAX: usize = 8 << 10;

/// The headers of one request, in the order in which they came.
#[derive(Debug, Default)]
pub struct Fields {
    text: Vec<u8>,
    /// For each header, the end of its name and of its value in `text`.
    ends: Vec<(usize, usize)>,
    /// The size of all headers as RFC 9113 counts it, including those that were not stored because of the limit.
    counted: usize,
}

impl Fields {
    fn push(&mut self, name: &[u8], value: &[u8]) {
        self.counted += name.len() + value.len() + 32;
        if self.is_too_long() {
            return;
        }
        self.text.extend_from_slice(name);
        let name_end = self.text.len();
        self.text.extend_from_slice(value);
        self.ends.push((name_end, self.text.len()));
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut begin = 0;
        self.ends.iter().map(move |&(name_end, end)| {
            let field = (&self.text[begin..name_end], &self.text[name_end..end]);
            begin = end;
            field
        })
    }

    /// Memory of the headers in bytes.
    pub fn size(&self) -> usize {
        self.text.len() + self.ends.len() * size_of::<(usize, usize)>()
    }

    /// Approximate memory of the headers as a `HeaderMap`, in which each entry needs a name, a value and a slot.
    pub fn map_size(&self) -> usize {
        const ENTRY_BYTES: usize = 160;
        self.text.len() + self.ends.len() * ENTRY_BYTES
    }

    fn is_too_long(&self) -> bool {
        self.counted > LIST_BYTES_MAX
    }

    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Checks the rules for requests of RFC 9113, 8.2 and 8.3.
    fn are_well_formed(&self) -> bool {
        let (mut method, mut path, mut scheme, mut authority) = (0, 0, 0, 0);
        let mut regular = false;
        for (name, value) in self.iter() {
            if value.iter().any(|byte| matches!(byte, 0 | b'\r' | b'\n')) {
                return false;
            }
            let seen = match name {
                b":method" => &mut method,
                b":path" => &mut path,
                b":scheme" => &mut scheme,
                b":authority" => &mut authority,
                [] | [b':', ..] => return false,
                _ => {
                    regular = true;
                    let is_connection_specific = matches!(
                        name,
                        b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade"
                    );
                    if is_connection_specific || (name == b"te" && value != b"trailers") {
                        return false;
                    }
                    if !name
                        .iter()
                        .all(|byte| matches!(byte, b'!'..=b'~') && !byte.is_ascii_uppercase() && *byte != b':')
                    {
                        return false;
                    }
                    continue;
                }
            };
            *seen += 1;
            if regular {
                return false;
            }
        }
        (method, path, scheme) == (1, 1, 1) && authority <= 1
    }

    /// Converts the headers into a request of the `http` crate. `None` if that crate does not allow a name or a value.
    pub fn request(&self) -> Option<Request<()>> {
        let mut request = Request::new(());
        *request.method_mut() = Method::from_bytes(self.get(b":method")?).ok()?;
        *request.uri_mut() = self.get(b":path")?.try_into().ok()?;
        *request.version_mut() = http::Version::HTTP_2;
        for (name, value) in self.iter().filter(|(name, _)| !name.starts_with(b":")) {
            request.headers_mut().append(HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value).ok()?);
        }
        Some(request)
    }
}

/// The result of decoding the header block of a request.
pub enum Head<C> {
    Request {
        fields: Fields,
        /// The call, if it is unary.
        unary: Option<C>,
    },
    /// The headers are longer than [`LIST_BYTES_MAX`].
    TooLong,
    Malformed(Reason),
}

/// Decodes header blocks. Results are cached, because most calls of a client have the same headers. A block may refer
/// to entries of the HPACK header table, so a cached result is valid only until that table changes.
pub struct Heads<C> {
    decoder: Decoder,
    cached: Vec<CachedHead<C>>,
    next: usize,
}

struct CachedHead<C> {
    generation: u64,
    block: Box<[u8]>,
    head: Arc<Head<C>>,
}

impl<C> Default for Heads<C> {
    fn default() -> Self {
        Heads { decoder: Decoder::default(), cached: Vec::new(), next: 0 }
    }
}

impl<C> Heads<C> {
    pub fn read(&mut self, block: &[u8], handler: &impl Handler<Call = C>) -> Result<Arc<Head<C>>, BadBlock> {
        let generation = self.decoder.generation();
        let known = |known: &&CachedHead<C>| known.generation == generation && *known.block == *block;
        if let Some(known) = self.cached.iter().find(known) {
            return Ok(known.head.clone());
        }
        let mut fields = Fields::default();
        self.decoder.read(block, |name, value| fields.push(name, value))?;
        let is_short = block.len() <= CACHED_BYTES_MAX && fields.size() <= CACHED_SIZE_MAX;
        let head = Arc::new(match () {
            () if fields.is_too_long() => Head::TooLong,
            () if !fields.are_well_formed() => Head::Malformed(Reason::Protocol),
            () => Head::Request { unary: handler.unary(&fields), fields },
        });
        if self.decoder.generation() == generation && is_short {
            let entry = CachedHead { generation, block: block.into(), head: head.clone() };
            match self.cached.get_mut(self.next) {
                Some(oldest) => *oldest = entry,
                None => self.cached.push(entry),
            }
            self.next = (self.next + 1) % CACHED_MAX;
        }
        Ok(head)
    }

    /// Decodes a block only for its effect on the header table.
    pub fn skip(&mut self, block: &[u8]) -> Result<(), BadBlock> {
        self.decoder.read(block, |_, _| {})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fuzz, hpack};

    fn fields(list: &[(&str, &str)]) -> Fields {
        let mut fields = Fields::default();
        list.iter().for_each(|(name, value)| fields.push(name.as_bytes(), value.as_bytes()));
        fields
    }

    const POST: [(&str, &str); 3] = [(":method", "POST"), (":scheme", "http"), (":path", "/a/b?c=d")];

    #[test]
    fn a_request_is_made_of_its_headers() {
        let fields = fields(&[&POST[..], &[("te", "trailers"), ("x", "1"), ("x", "2")]].concat());
        assert!(fields.are_well_formed());
        let request = fields.request().unwrap();
        assert_eq!((request.method(), request.uri().path()), (&Method::POST, "/a/b"));
        assert_eq!(request.uri().query(), Some("c=d"));
        assert_eq!(request.headers().get_all("x").iter().count(), 2);
    }

    /// A short block can refer to one large table entry many times. If such blocks were cached, a few kilobytes of
    /// input could make the server keep a megabyte for each connection.
    #[test]
    fn blocks_that_decode_to_very_long_headers_are_not_cached() {
        let (mut heads, echo) = (Heads::default(), fuzz::Echo::default());
        let mut first = fuzz::request("/Echo");
        first.push(0x40);
        hpack::write_text(b"x", &mut first);
        hpack::write_text(&[b'y'; 4000], &mut first);
        assert!(heads.read(&first, &echo).is_ok());
        let mut long = fuzz::request("/Echo");
        long.resize(long.len() + 20, 0x80 | 62);
        assert!(heads.read(&long, &echo).is_ok());
        assert_eq!(heads.cached.len(), 0);
        assert!(heads.read(&fuzz::request("/Echo"), &echo).is_ok());
        assert_eq!(heads.cached.len(), 1);
    }

    #[test]
    fn requests_that_break_the_rules_are_malformed() {
        let after: [(&str, &str); 13] = [
            (":path", "/twice"),
            (":status", "200"),
            (":unknown", ""),
            ("connection", "close"),
            ("te", "gzip"),
            ("Upper", "x"),
            ("a name", "x"),
            ("a:name", "x"),
            ("a\u{7f}", "x"),
            ("x", "a\r\nb: c"),
            ("x", "a\0"),
            ("", "x"),
            ("transfer-encoding", "chunked"),
        ];
        for one in after {
            assert!(!fields(&[&POST[..], &[one]].concat()).are_well_formed(), "{one:?}");
        }
        assert!(!fields(&POST[..2]).are_well_formed(), "no path");
        assert!(!fields(&[&[("x", "1")], &POST[..]].concat()).are_well_formed(), "the path comes late");
        assert!(fields(&[&POST[..], &[("x", "\u{1}")]].concat()).request().is_none());
        assert!(fields(&[POST[0], POST[1], (":path", "no path")]).request().is_none());
    }
}
