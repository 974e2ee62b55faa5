//! `etcd-adapter hash` and `etcd-adapter usage`: commands that query the state of running adapters.
//!
//! The certificate flags are the same as etcdctl's. With `--cacert`, all addresses are contacted over TLS. An address
//! may also be a URL; an `https` URL is never contacted in plain text.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::{Arg, ArgMatches, Command, value_parser};
use journal_client::Tls;
use journal_client::tls::Identity;
use serde::Deserialize;

use crate::USAGE;

const DEFAULT: &str = "127.0.0.1:2379";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Prints the state hashes of adapters, one per line. Adapters at equal positions have equal hashes. Fails if any
/// adapter does not respond.
pub fn hash(args: impl Iterator<Item = String>) -> ExitCode {
    let about = "Shows each adapter's journal position and state hash; at equal positions, the hashes must be equal";
    let addresses = Arg::new("address").value_name("HOST:PORT").num_args(0..).default_value(DEFAULT);
    let command = command("etcd-adapter hash", about).arg(addresses.help("Client addresses"));
    let matches = command.get_matches_from(args);
    let (tls, mut code) = (tls(&matches), ExitCode::SUCCESS);
    for address in matches.get_many::<String>("address").into_iter().flatten() {
        match ask(address, tls.as_ref(), "/adapter/hash") {
            Ok(page) => println!("{address} {page}"),
            Err(error) => {
                eprintln!("{address}: {error}");
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}

/// The page `/adapter/usage`.
#[derive(Deserialize)]
struct Usage {
    parts: Vec<Part>,
    clients: Vec<Client>,
}

/// The usage of all keys below one prefix.
#[derive(Deserialize)]
struct Part {
    part: String,
    keys: u64,
    bytes: u64,
    versions: u64,
    /// `None` for prefixes of more than two path segments, because changes are counted only down to that depth.
    changes: Option<u64>,
}

/// The write counts of one client.
#[derive(Deserialize)]
struct Client {
    client: String,
    writes: u64,
    bytes: u64,
}

/// Interval between the two samples from which changes and writes per second are computed.
const SAMPLED: Duration = Duration::from_secs(5);

/// Prints the store's usage by key prefix and the writes by client, each sorted by bytes, largest first.
pub fn usage(args: impl Iterator<Item = String>) -> ExitCode {
    let command = command("etcd-adapter usage", "Shows the store's usage by key prefix, and the writes by client")
        .arg(
            Arg::new("prefix")
                .value_name("PREFIX")
                .default_value("/registry/")
                .help("Key prefix; empty or ending in `/`"),
        )
        .arg(
            Arg::new("endpoint").long("endpoint").value_name("HOST:PORT").default_value(DEFAULT).help("Client address"),
        );
    let matches = command.get_matches_from(args);
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let (prefix, endpoint) = (text("prefix"), text("endpoint"));
    if !prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte)) {
        eprintln!("`{prefix}` has characters other than letters, digits and `/._-:`");
        return ExitCode::from(USAGE);
    }
    let tls = tls(&matches);
    let sample = || -> anyhow::Result<Usage> {
        let page = ask(&endpoint, tls.as_ref(), &format!("/adapter/usage?prefix={prefix}"))?;
        serde_json::from_str(&page).context("the adapter runs another release: use that release's etcd-adapter")
    };
    let samples = sample().and_then(|before| {
        std::thread::sleep(SAMPLED);
        Ok((before, sample()?))
    });
    match samples {
        Ok((before, now)) => {
            print_parts(before.parts, now.parts);
            print_clients(&before.clients, now.clients);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{endpoint}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The average rate per second over [`SAMPLED`]. It is 0 if `now` is below `before`, which happens if the adapter
/// process restarted between the samples and so reset its counters.
fn per_second(before: u64, now: u64) -> String {
    format!("{:.1}", now.saturating_sub(before) as f64 / SAMPLED.as_secs_f64())
}

fn print_parts(mut before: Vec<Part>, mut now: Vec<Part>) {
    now.sort_by_key(|part| std::cmp::Reverse(part.bytes));
    for parts in [&mut before, &mut now] {
        let sum = |value: fn(&Part) -> u64| parts.iter().map(value).sum::<u64>();
        let (keys, bytes, versions) = (sum(|it| it.keys), sum(|it| it.bytes), sum(|it| it.versions));
        let changes = parts.iter().map(|part| part.changes).sum();
        parts.push(Part { part: "in all".into(), keys, bytes, versions, changes });
    }
    println!("{:>12} {:>10} {:>10} {:>12} {:>10}  PART", "BYTES", "KEYS", "VERSIONS", "CHANGES", "A SECOND");
    for Part { part, keys, bytes, versions, changes } in &now {
        let earlier = before.iter().find(|earlier| earlier.part == *part).and_then(|earlier| earlier.changes);
        let columns = changes.map(|changes| (changes.to_string(), per_second(earlier.unwrap_or(changes), changes)));
        let (changes, rate) = columns.unwrap_or_else(|| ("-".into(), "-".into()));
        let part = if part.is_empty() { "(other keys)" } else { part };
        println!("{bytes:>12} {keys:>10} {versions:>10} {changes:>12} {rate:>10}  {part}");
    }
    println!("BYTES counts only the newest values. VERSIONS counts all versions that are not compacted.\n");
}

fn print_clients(before: &[Client], mut now: Vec<Client>) {
    now.sort_by_key(|client| std::cmp::Reverse(client.bytes));
    println!("{:>12} {:>12} {:>10}  CLIENT", "WRITTEN", "WRITES", "A SECOND");
    for Client { client, writes, bytes } in &now {
        let earlier = before.iter().find(|earlier| earlier.client == *client).map_or(0, |earlier| earlier.writes);
        println!("{bytes:>12} {writes:>12} {:>10}  {client}", per_second(earlier, *writes));
    }
    let seconds = SAMPLED.as_secs();
    println!("Changes and writes are counted since this adapter process started. Rates are averages over {seconds} s.");
}

fn command(name: &'static str, about: &'static str) -> Command {
    let file = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name("FILE").value_parser(value_parser!(PathBuf)).help(help)
    };
    Command::new(name)
        .no_binary_name(true)
        .about(about)
        .arg(file("cacert", "Use TLS, and verify the adapters' certificates with these CA certificates"))
        .arg(file("cert", "The client certificate to present").requires("key").requires("cacert"))
        .arg(file("key", "The private key of --cert").requires("cert"))
}

fn tls(matches: &ArgMatches) -> Option<Tls> {
    let file = |name: &str| matches.get_one::<PathBuf>(name).cloned();
    let identity = file("cert").zip(file("key")).map(|(cert, key)| Identity { cert, key });
    file("cacert").map(|ca| Tls { ca, identity, server_name: None })
}

/// Fetches an HTTP page from an adapter. With `tls`, an address without a scheme is contacted over TLS.
fn ask(address: &str, tls: Option<&Tls>, path: &str) -> anyhow::Result<String> {
    let (bare, use_tls) = match (address.strip_prefix("https://"), address.strip_prefix("http://")) {
        (Some(bare), _) => (bare, true),
        (_, Some(bare)) => (bare, false),
        (None, None) => (address, tls.is_some()),
    };
    let host = bare.rsplit_once(':').map_or(bare, |(host, _)| host).trim_matches(['[', ']']);
    let socket = bare.to_socket_addrs()?.next().ok_or_else(|| anyhow::anyhow!("no such address"))?;
    let stream = TcpStream::connect_timeout(&socket, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    match (use_tls, tls) {
        (false, _) => get(stream, bare, path),
        (true, None) => anyhow::bail!("an https address needs --cacert to verify the adapter's certificate"),
        (true, Some(tls)) => {
            let mut config = tls.client_config()?;
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            let session = rustls::ClientConnection::new(Arc::new(config), tls.server_name_of(host)?)?;
            get(rustls::StreamOwned::new(session, stream), bare, path)
        }
    }
}

fn get(mut stream: impl Read + Write, host: &str, path: &str) -> anyhow::Result<String> {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        // `UnexpectedEof` is harmless: it means that the server closed the connection without TLS's close notification.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error.into()),
        _ => {}
    }
    let answer = String::from_utf8(answer)?;
    match answer.split_once("\r\n\r\n") {
        Some((head, page)) if head.starts_with("HTTP/1.1 200") => Ok(page.to_owned()),
        Some((head, page)) if head.starts_with("HTTP/1.1 403") => anyhow::bail!("{}", page.trim_end()),
        Some((head, page)) if head.starts_with("HTTP/") => {
            // Show only the first line of the page, because another server may send a whole HTML document.
            let [status, reason] = [head, page].map(|text| text.lines().next().unwrap_or_default());
            let separator = if reason.is_empty() { "" } else { ": " };
            anyhow::bail!("unexpected response: {status}{separator}{reason}")
        }
        _ => anyhow::bail!("no adapter answers there"),
    }
}
