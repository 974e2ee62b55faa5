//! One client floods its socket with HTTP/2 frames of one kind, while a second client makes
//! ordinary calls.

use etcd_http2::fuzz::frame::{self, Http2ErrorCode, PREFACE, flag, kind, setting};
use etcd_http2::fuzz::{self, hpack};
use etcd_server::config::Config;
use local_cluster::eventually;
use proto::etcd::RangeRequest;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::answers::gauge;
use crate::world::{World, bytes, config};

/// Bytes that the client sends of each kind of small frame. That is about 200,000 frames.
const BYTES: usize = 2_000_000;
/// Bytes that the client sends of long headers. That is more than its share of the memory.
const HEADERS_BYTES: usize = 10_000_000;
/// Bytes that the client sends in one write.
const PIECE_BYTES: usize = 64 << 10;
/// The memory budget of the adapter.
const MEMORY_BYTES: usize = 128 << 20;
/// The most memory that one connection may use. All connections together may use a quarter of the
/// budget. A single connection may use a quarter of what is still free in that share, and another
/// quarter of it for large messages.
const CONNECTION_BYTES_MAX: usize = MEMORY_BYTES / 4 / 2;
const HELD: &str = "adapter_memory_bytes{part=\"connections\"}";

/// Appends frames of one kind to `out`. `stream` is a stream id that has not been used yet.
type Frames = fn(stream: u32, out: &mut Vec<u8>);

const KINDS: [(&str, usize, Frames); 8] = [
    ("DATA", BYTES, data),
    ("HEADERS and CONTINUATION", HEADERS_BYTES, headers),
    ("SETTINGS", BYTES, |stream, out| {
        frame::write_settings(&[(setting::INITIAL_WINDOW_SIZE, stream)], out)
    }),
    ("PING", BYTES, |_, out| frame::write_ping(0, [0; 8], out)),
    ("RST_STREAM", BYTES, |stream, out| {
        // A read of the key `k`.
        fuzz::write_call(stream, "/etcdserverpb.KV/Range", b"\x0a\x01k", out);
        frame::write_reset(stream, Http2ErrorCode::NoError, out);
    }),
    ("WINDOW_UPDATE", BYTES, |_, out| {
        frame::write_window_update(0, 1, out)
    }),
    ("PRIORITY", BYTES, |stream, out| {
        fuzz::write(kind::PRIORITY, 0, stream, &[0; 5], out)
    }),
    ("an unknown type", BYTES, |stream, out| {
        fuzz::write(0xfa, 0xff, stream, b"unknown", out)
    }),
];

/// A put of a megabyte that arrives byte by byte, and never completely.
fn data(stream: u32, out: &mut Vec<u8>) {
    fuzz::write(
        kind::HEADERS,
        flag::END_HEADERS,
        stream,
        &fuzz::request("/etcdserverpb.KV/Put"),
        out,
    );
    fuzz::write(kind::DATA, 0, stream, &[0, 0, 0x10, 0, 0], out);
    (0..60_000).for_each(|_| fuzz::write(kind::DATA, 0, stream, b"x", out));
}

/// A put with long headers, whose message never arrives.
fn headers(stream: u32, out: &mut Vec<u8>) {
    let mut block = fuzz::request("/etcdserverpb.KV/Put");
    (0..14).for_each(|_| hpack::write_header(b"x", &[b'y'; 4000], &mut block));
    let (first, rest) = block.split_at(10);
    fuzz::write(kind::HEADERS, 0, stream, first, out);
    let mut rest = rest.chunks(4096).peekable();
    while let Some(part) = rest.next() {
        let end = if rest.peek().is_none() {
            flag::END_HEADERS
        } else {
            0
        };
        fuzz::write(kind::CONTINUATION, end, stream, part, out);
    }
}

/// Sends frames of one kind, and reconnects whenever the adapter closes the connection.
async fn attack(address: String, total: usize, frames: Frames) {
    let mut sent = 0;
    while sent < total {
        let (mut read, mut write) = TcpStream::connect(&address).await.unwrap().into_split();
        // Read all answers, because the adapter stops reading from a client that reads none.
        let answers =
            tokio::spawn(async move { tokio::io::copy(&mut read, &mut tokio::io::sink()).await });
        let mut out = PREFACE.to_vec();
        frame::write_settings(&[], &mut out);
        let mut stream = 1;
        while sent < total && !answers.is_finished() {
            while out.len() < PIECE_BYTES {
                frames(stream, &mut out);
                stream += 2;
            }
            sent += out.len();
            if write.write_all(&out).await.is_err() {
                break;
            }
            out.clear();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_frame_stops_others_or_takes_their_memory() {
    let config = Config {
        memory_bytes: MEMORY_BYTES,
        ..config(&[], "http://127.0.0.1:0")
    };
    let mut world = World::of(config).await;
    world.put("k", "v").await;
    for (kind, total, frames) in KINDS {
        // Wait until the adapter has noticed that the previous attacker's connection ended, and has
        // released its memory.
        let released = async || gauge(&world, HELD).await <= PIECE_BYTES;
        eventually(&format!("the memory is released before {kind}"), released)
            .await
            .unwrap();
        let attack = tokio::spawn(attack(world.adapter.addresses[0].clone(), total, frames));
        let mut most = 0;
        eventually(
            &format!("the adapter has taken {total} bytes of {kind}"),
            async || {
                let got = world
                    .range(RangeRequest {
                        key: bytes("k"),
                        ..Default::default()
                    })
                    .await
                    .unwrap();
                assert_eq!(got.count, 1);
                most = most.max(gauge(&world, HELD).await);
                attack.is_finished()
            },
        )
        .await
        .unwrap();
        attack.await.unwrap();
        assert!(
            most <= CONNECTION_BYTES_MAX,
            "{kind}: one client holds {most} bytes"
        );
    }
}
