//! Writes header blocks by hand (RFC 7541), for tests that send what no library would.

/// Writes a string without Huffman coding.
pub fn write_text(text: &[u8], out: &mut Vec<u8>) {
    let Some(mut rest) = text.len().checked_sub(0x7f) else {
        out.push(text.len() as u8);
        return out.extend_from_slice(text);
    };
    out.push(0x7f);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
    out.extend_from_slice(text);
}

/// Writes a header that the server does not add to its table.
pub fn write_header(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.push(0);
    write_text(name, out);
    write_text(value, out);
}
