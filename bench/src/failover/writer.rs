//! The writer process, which each cluster runs as its managed resource. It continuously writes batches of
//! records to the LUN, and logs each result.
//!
//! It continues after the newest record on the disk, like a program with a journal.

use std::fs::OpenOptions;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

use super::now;
use super::overlap::Activity;
use super::records::{Answer, Answers, BLOCK_LEN, BLOCKS, Tag};

/// Records per batch.
const DEPTH: u32 = 4;
/// Pause between batches.
const PAUSE: Duration = Duration::from_millis(1);

/// Writes until SIGTERM or a failed write.
pub(crate) fn run(folder: &Path) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(write(folder))
}

fn variable(name: &str) -> io::Result<String> {
    std::env::var(name).map_err(|error| io::Error::other(format!("{name}: {error}")))
}

async fn write(folder: &Path) -> io::Result<()> {
    let mut ends = signal(SignalKind::terminate())?;
    let epoch = variable("LUNKEEP_EPOCH")?.parse().map_err(io::Error::other)?;
    Activity::new(folder).tick(epoch)?;
    let mut answers = OpenOptions::new().create(true).append(true).open(Answers::new(folder).file(epoch))?;
    let mut disk = Disk::connect(&variable("NBD_SOCKET")?).await?;
    let ring = disk.read(BLOCKS * BLOCK_LEN).await?;
    let mut number = Tag::all(&ring).max().unwrap_or_default().number + 1;
    loop {
        let failed = disk.write(epoch, number..number + DEPTH, &mut answers).await?;
        if failed {
            return Err(io::Error::other("a write failed"));
        }
        number += DEPTH;
        tokio::select! {
            _ = ends.recv() => return Ok(()),
            () = tokio::time::sleep(PAUSE) => {}
        }
    }
}

/// A minimal NBD client (proto.md).
struct Disk(UnixStream);

impl Disk {
    const READ: u16 = 0;
    const WRITE: u16 = 1;

    /// Connects with NBD's newstyle negotiation, using NBD_OPT_EXPORT_NAME and NBD_FLAG_C_NO_ZEROES.
    async fn connect(socket: &str) -> io::Result<Self> {
        let mut stream = UnixStream::connect(socket).await?;
        stream.read_exact(&mut [0; 18]).await?;
        let (flags, option, name_len) = (3_u32, 1_u32, 0_u32);
        let words = [flags.to_be_bytes(), *b"IHAV", *b"EOPT", option.to_be_bytes(), name_len.to_be_bytes()];
        stream.write_all(&words.concat()).await?;
        stream.read_exact(&mut [0; 10]).await?;
        Ok(Self(stream))
    }

    fn request(kind: u16, cookie: u32, offset: usize, len: usize) -> Vec<u8> {
        let number = |value: usize| u64::try_from(value).expect("a small number");
        let mut request = 0x2560_9513_u32.to_be_bytes().to_vec();
        request.extend([0, 0]);
        request.extend(kind.to_be_bytes());
        request.extend(u64::from(cookie).to_be_bytes());
        request.extend(number(offset).to_be_bytes());
        request.extend(&number(len).to_be_bytes()[4..]);
        request
    }

    /// Reads the next "simple reply", and returns its cookie and error.
    async fn reply(&mut self) -> io::Result<(u32, u32)> {
        let (_magic, error) = (self.0.read_u32().await?, self.0.read_u32().await?);
        let cookie = self.0.read_u64().await?;
        Ok((u32::try_from(cookie).map_err(io::Error::other)?, error))
    }

    /// Reads the first `len` bytes of the disk.
    async fn read(&mut self, len: usize) -> io::Result<Vec<u8>> {
        self.0.write_all(&Self::request(Self::READ, 0, 0, len)).await?;
        if self.reply().await?.1 != 0 {
            return Err(io::Error::other("a read failed"));
        }
        let mut bytes = vec![0; len];
        self.0.read_exact(&mut bytes).await?;
        Ok(bytes)
    }

    /// Writes a batch of records and logs the results. Returns whether any write failed.
    async fn write(
        &mut self,
        epoch: u32,
        numbers: Range<u32>,
        answers: &mut impl io::Write,
    ) -> io::Result<bool> {
        let count = numbers.len();
        let requests = numbers.flat_map(|number| {
            let tag = Tag { epoch, number };
            let mut request = Self::request(Self::WRITE, number, tag.block() * BLOCK_LEN, BLOCK_LEN);
            request.extend(tag.record());
            request
        });
        self.0.write_all(&requests.collect::<Vec<_>>()).await?;
        let mut failed = false;
        for _ in 0..count {
            let (number, error) = self.reply().await?;
            answers.write_all(&Answer { at: now(), number, error }.bytes())?;
            failed |= error != 0;
        }
        Ok(failed)
    }
}
