//! Writes and reads HTTP/2 frames by hand (RFC 9113), for tests that send what no library would.

pub use crate::grpc::number;
pub use crate::wire::{PAYLOAD_MAX, PREFACE};

pub const HEADER_BYTES: usize = 9;
/// The initial size of a flow-control window, in bytes.
pub const WINDOW_DEFAULT: u32 = 65_535;

pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

pub mod flag {
    pub const END_STREAM: u8 = 1;
    pub const ACK: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PADDED: u8 = 8;
    pub const PRIORITY: u8 = 0x20;
}

pub mod setting {
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
}

/// Error codes of RST_STREAM and GOAWAY frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Http2ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Compression = 9,
    EnhanceYourCalm = 11,
}

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Http2FrameHeader {
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl Http2FrameHeader {
    /// Parses the header at the beginning of `bytes`. `None` if it is incomplete.
    pub fn read(bytes: &[u8]) -> Option<Http2FrameHeader> {
        let [l0, l1, l2, kind, flags, stream @ ..] = bytes.first_chunk::<HEADER_BYTES>()?;
        Some(Http2FrameHeader {
            length: u32::from_be_bytes([0, *l0, *l1, *l2]) as usize,
            kind: *kind,
            flags: *flags,
            stream: u32::from_be_bytes(*stream) & 0x7fff_ffff,
        })
    }
}

/// Identifiers and values of a SETTINGS frame.
pub fn settings(payload: &[u8]) -> impl Iterator<Item = (u16, u32)> {
    let (settings, _) = payload.as_chunks::<6>();
    settings.iter().filter_map(|setting| {
        let (name, value) = setting.split_first_chunk()?;
        Some((u16::from_be_bytes(*name), number(value)?))
    })
}

pub fn write_header(kind: u8, flags: u8, stream: u32, length: usize, out: &mut Vec<u8>) {
    let length = (length as u32).to_be_bytes();
    let stream = stream.to_be_bytes();
    out.extend([
        length[1], length[2], length[3], kind, flags, stream[0], stream[1], stream[2], stream[3],
    ]);
}

pub fn write_settings(settings: &[(u16, u32)], out: &mut Vec<u8>) {
    write_header(kind::SETTINGS, 0, 0, settings.len() * 6, out);
    for (name, value) in settings {
        out.extend(name.to_be_bytes());
        out.extend(value.to_be_bytes());
    }
}

pub fn write_window_update(stream: u32, more: u32, out: &mut Vec<u8>) {
    write_header(kind::WINDOW_UPDATE, 0, stream, 4, out);
    out.extend(more.to_be_bytes());
}

pub fn write_reset(stream: u32, reason: Http2ErrorCode, out: &mut Vec<u8>) {
    write_header(kind::RST_STREAM, 0, stream, 4, out);
    out.extend((reason as u32).to_be_bytes());
}

pub fn write_ping(flags: u8, payload: [u8; 8], out: &mut Vec<u8>) {
    write_header(kind::PING, flags, 0, payload.len(), out);
    out.extend(payload);
}

/// Writes a GOAWAY frame. Streams above `last` were not processed, and never will be.
pub fn write_go_away(last: u32, reason: Http2ErrorCode, debug_text: &str, out: &mut Vec<u8>) {
    write_header(kind::GOAWAY, 0, 0, 8 + debug_text.len(), out);
    out.extend(last.to_be_bytes());
    out.extend((reason as u32).to_be_bytes());
    out.extend(debug_text.as_bytes());
}
