//! `journal bench`: measures the latency that the disk itself imposes: a write followed by an
//! fdatasync, in a loop. The files are preallocated and zeroed, like segments.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use hdrhistogram::Histogram;
use journal_service::values;
use serde::Serialize;

/// The size of the file of each stream. A stream is one thread that writes and syncs in a loop.
const FILE_BYTES: u64 = 16 << 20;
const WRITE_BYTES: usize = 4096;

#[derive(clap::Args)]
#[command(after_help = "\
Writes and syncs 4 KiB in a loop, first in 1 stream and then in 3 concurrent streams.

Example:
  journal bench --disk-dir /var/lib/journal")]
pub struct Args {
    /// A directory on the disk that holds the journals
    #[arg(long, value_name = "DIR", default_value = ".")]
    disk_dir: PathBuf,
    /// Length of each measurement
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::duration)]
    duration: Duration,
    /// Print the results as JSON at the end; progress goes to standard error
    #[arg(long)]
    json: bool,
}

/// The latencies of one measurement.
#[derive(Serialize)]
struct Latency {
    streams: usize,
    count: u64,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let print = |line: String| {
        if args.json {
            eprintln!("{line}")
        } else {
            println!("{line}")
        }
    };
    print(format!(
        "write and fdatasync, preallocated, {WRITE_BYTES} bytes"
    ));
    let mut results = Vec::new();
    for streams in [1, 3] {
        let latency = measure(&args.disk_dir, streams, args.duration)?;
        let [p50, p99, p999, max] = [
            latency.p50_us,
            latency.p99_us,
            latency.p999_us,
            latency.max_us,
        ]
        .map(time);
        let rate = latency.per_second;
        print(format!(
            "  {streams} at once   p50 {p50:>8}   p99 {p99:>8}   p99.9 {p999:>8}   max {max:>8}   {rate:.0}/s"
        ));
        results.push(latency);
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&results)?);
    }
    Ok(())
}

/// Runs `streams` threads for `duration`, each with its own file in `dir`.
fn measure(dir: &Path, streams: usize, duration: Duration) -> anyhow::Result<Latency> {
    let files = (0..streams)
        .map(|number| PreparedFile::new(dir, number))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut all = histogram();
    std::thread::scope(|scope| {
        let streams: Vec<_> = files
            .iter()
            .map(|file| scope.spawn(|| write_and_sync(file, duration)))
            .collect();
        for stream in streams {
            all.add(
                stream
                    .join()
                    .expect("a stream reports its errors and does not panic")?,
            )?;
        }
        anyhow::Ok(())
    })?;
    let at = |quantile| all.value_at_quantile(quantile) as f64 / 1000.0;
    Ok(Latency {
        streams,
        count: all.len(),
        per_second: all.len() as f64 / duration.as_secs_f64(),
        p50_us: at(0.5),
        p99_us: at(0.99),
        p999_us: at(0.999),
        max_us: at(1.0),
    })
}

fn write_and_sync(file: &PreparedFile, duration: Duration) -> anyhow::Result<Histogram<u64>> {
    let block = vec![0x5a; WRITE_BYTES];
    let mut latencies = histogram();
    let begun = Instant::now();
    let mut offset = 0;
    while begun.elapsed() < duration {
        let before = Instant::now();
        file.file.write_all_at(&block, offset)?;
        file.file.sync_data()?;
        latencies.saturating_record(u64::try_from(before.elapsed().as_nanos()).unwrap_or(u64::MAX));
        offset = (offset + WRITE_BYTES as u64) % FILE_BYTES;
    }
    Ok(latencies)
}

/// A histogram of nanoseconds, with 0.1 % resolution, up to ten minutes.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000_000, 3).expect("the bounds are in order")
}

/// Formats a time in µs, ms or s, depending on its size.
fn time(micros: f64) -> String {
    match micros {
        micros if micros < 1_000.0 => format!("{micros:.0} µs"),
        micros if micros < 100_000.0 => format!("{:.2} ms", micros / 1_000.0),
        micros if micros < 1_000_000.0 => format!("{:.0} ms", micros / 1_000.0),
        micros => format!("{:.2} s", micros / 1_000_000.0),
    }
}

/// A file whose blocks are all allocated and written. Removed when dropped.
struct PreparedFile {
    file: File,
    _path: RemovedWhenDropped,
}

struct RemovedWhenDropped(PathBuf);

impl Drop for RemovedWhenDropped {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

impl PreparedFile {
    fn new(dir: &Path, number: usize) -> anyhow::Result<PreparedFile> {
        let path = dir.join(format!(".journal-bench-{}-{number}", std::process::id()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .open(&path)
            .with_context(|| {
                format!(
                    "cannot write into {}: name another directory with --disk-dir",
                    dir.display()
                )
            })?;
        let path = RemovedWhenDropped(path);
        let piece = vec![0; 1 << 20];
        for offset in (0..FILE_BYTES).step_by(piece.len()) {
            file.write_all_at(&piece, offset)?;
        }
        file.sync_all()?;
        Ok(PreparedFile { file, _path: path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_streams_are_counted_and_their_files_removed() {
        let dir = std::env::temp_dir().join(format!("journal-disk-test-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let measured = measure(&dir, 2, Duration::from_millis(50)).unwrap();
        assert!(measured.count >= 2);
        assert!(measured.p50_us > 0.0 && measured.p50_us <= measured.max_us);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        std::fs::remove_dir(&dir).unwrap();
    }
}
