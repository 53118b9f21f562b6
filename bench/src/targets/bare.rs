//! A baseline without iSCSI: two threads exchange as many bytes over TCP as an initiator and a target would,
//! and read or write the disk. There is no protocol, only one connection and no guarantees, so a target that
//! comes close has little overhead left.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use lunkeep_common::pdu::BHS_LEN;
use lunkeep_tests::random::Random;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

/// Buffer size for receiving, sending and copying. It is small enough to stay in the CPU cache.
const PIECE: usize = 256 << 10;

/// A single-session workload with one type of command.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Load {
    writes: bool,
    sequential: bool,
    block: usize,
    depth: usize,
}

impl Load {
    /// Parses the flags of `lunkeep-initiator bench`. Returns `None` if the baseline cannot reproduce the
    /// load.
    pub(crate) fn from_flags(flags: &str) -> Option<Self> {
        let mut load = Self { writes: false, sequential: false, block: 4096, depth: 32 };
        let mut flags = flags.split_whitespace();
        while let Some(flag) = flags.next() {
            let value = flags.next()?;
            match flag {
                "--pattern" => {
                    load.sequential = value.starts_with("seq");
                    load.writes = match value.trim_start_matches("seq").trim_start_matches("rand") {
                        "read" => false,
                        "write" => true,
                        _ => return None,
                    };
                }
                "--request-size" => {
                    let unit = if value.ends_with('M') { 1 << 20 } else { 1 << 10 };
                    load.block = value.trim_end_matches(['K', 'M']).parse::<usize>().ok()? * unit;
                }
                "--queue-depth" => load.depth = value.parse().ok()?,
                _ => return None,
            }
        }
        Some(load)
    }

    /// Size of a request: a header, plus the data of a write.
    fn request(self) -> usize {
        BHS_LEN + if self.writes { self.block } else { 0 }
    }

    /// Size of a response: a header, plus the data of a read.
    fn answer(self) -> usize {
        BHS_LEN + if self.writes { 0 } else { self.block }
    }
}

/// Runs one round. The result has the format of `lunkeep-initiator bench --json`.
pub(crate) fn measure(disk: &Path, load: Load, time: f64) -> Value {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = listener.local_addr().expect("a port");
    std::thread::scope(|scope| {
        let answering = scope.spawn(|| {
            let (stream, _) = listener.accept().expect("somebody comes");
            // Ignore the result, because `answer` fails when the client disconnects with requests in flight.
            let _ =
                answer(&stream, &File::options().read(true).write(true).open(disk).expect("the disk"), load);
            processor_time()
        });
        let stream = TcpStream::connect(address).expect("cannot connect to the server thread");
        let blocks = std::fs::metadata(disk).expect("cannot stat the disk").len() / load.block as u64;
        let asked = ask(stream, blocks, load, Duration::from_secs_f64(time)).expect("client I/O failed");
        asked.in_words(load, answering.join().expect("the server thread panicked"))
    })
}

fn answer(mut stream: &TcpStream, disk: &File, load: Load) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut received = BufReader::with_capacity(PIECE, stream);
    let (mut sent, mut filled) = (vec![0; PIECE], 0);
    let mut header = [0; BHS_LEN];
    loop {
        // Send the batched responses once all received requests are done.
        if received.buffer().is_empty() {
            stream.write_all(&sent[..std::mem::take(&mut filled)])?;
        }
        received.read_exact(&mut header)?;
        let mut offset = header.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let mut left = load.block;
        while load.writes && left > 0 {
            let piece = received.fill_buf()?;
            let len = piece.len().min(left);
            if len == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            disk.write_all_at(&piece[..len], offset)?;
            received.consume(len);
            (offset, left) = (offset + len as u64, left - len);
        }
        if filled + load.answer().min(PIECE / 2) > PIECE {
            stream.write_all(&sent[..std::mem::take(&mut filled)])?;
        }
        sent[filled..filled + BHS_LEN].copy_from_slice(&header);
        filled += BHS_LEN;
        while left > 0 {
            let len = (PIECE - filled).min(left);
            disk.read_exact_at(&mut sent[filled..filled + len], offset)?;
            (filled, offset, left) = (filled + len, offset + len as u64, left - len);
            if left > 0 {
                stream.write_all(&sent[..std::mem::take(&mut filled)])?;
            }
        }
    }
}

/// The client's measurements.
struct ClientStats {
    /// Latencies in microseconds.
    times: Vec<f64>,
    elapsed: Duration,
    processor_time: Duration,
}

fn ask(mut stream: TcpStream, blocks: u64, load: Load, time: Duration) -> io::Result<ClientStats> {
    stream.set_nodelay(true)?;
    let mut received = BufReader::with_capacity(PIECE, stream.try_clone()?);
    let together = (PIECE / load.request()).clamp(1, load.depth);
    let mut sent = vec![0; together * load.request()];
    let (mut random, mut next) = (Random::new(1), 0);
    let (mut under_way, mut times) = (VecDeque::with_capacity(load.depth), Vec::new());
    let (begun, before) = (Instant::now(), processor_time());
    while begun.elapsed() < time {
        while under_way.len() < load.depth {
            let requests = (load.depth - under_way.len()).min(together);
            for request in sent.chunks_exact_mut(load.request()).take(requests) {
                next = if load.sequential { (next + 1) % blocks } else { random.below(blocks) };
                request[..8].copy_from_slice(&(next * load.block as u64).to_le_bytes());
            }
            under_way.extend(std::iter::repeat_n(Instant::now(), requests));
            stream.write_all(&sent[..requests * load.request()])?;
        }
        loop {
            let mut left = load.answer();
            while left > 0 {
                let len = received.fill_buf()?.len().min(left);
                if len == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                received.consume(len);
                left -= len;
            }
            let since = under_way.pop_front().expect("an answer for each request");
            times.push(since.elapsed().as_secs_f64() * 1e6);
            if received.buffer().len() < load.answer() {
                break;
            }
        }
    }
    Ok(ClientStats { times, elapsed: begun.elapsed(), processor_time: processor_time() - before })
}

/// CPU time used by this thread so far.
fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("no negative time")
}

impl ClientStats {
    fn in_words(mut self, load: Load, answering: Duration) -> Value {
        self.times.sort_by(f64::total_cmp);
        let at = |share: usize| self.times[(self.times.len() * share / 1000).min(self.times.len() - 1)];
        #[expect(clippy::cast_precision_loss, reason = "counts of a few seconds")]
        let (commands, block) = (self.times.len() as f64, load.block as f64);
        let iops = commands / self.elapsed.as_secs_f64();
        json!({
            "session_iops": [iops, iops],
            "total": {
                "iops": iops,
                "mb_per_s": iops * block / 1e6,
                "latency_us": { "p50": at(500), "p90": at(900), "p99": at(990), "p99.9": at(999), "max": at(1000) },
            },
            "process": { "cpu_us_per_command": answering.as_secs_f64() * 1e6 / commands },
            "generator": { "processors": self.processor_time.as_secs_f64() / self.elapsed.as_secs_f64() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_loads_are_skipped() {
        let load = Load { writes: true, sequential: true, block: 1 << 20, depth: 8 };
        assert_eq!(Load::from_flags("--pattern seqwrite --request-size 1M --queue-depth 8"), Some(load));
        for flags in ["--pattern mixed", "--pattern randread --digests", "--pattern randread --sessions 16"] {
            assert_eq!(Load::from_flags(flags), None, "{flags}");
        }
    }

    #[test]
    fn reads_and_writes_complete() {
        let disk = tempfile::NamedTempFile::new().expect("a file");
        disk.as_file().set_len(4 << 20).expect("space");
        for (writes, block, depth) in
            [(false, 4096, 1), (false, 1 << 20, 3), (true, 4096, 32), (true, 1 << 20, 3)]
        {
            let load = Load { writes, sequential: false, block, depth };
            let words = measure(disk.path(), load, 0.01);
            assert!(words["total"]["iops"].as_f64() > Some(0.0), "{load:?}: {words}");
        }
    }
}
